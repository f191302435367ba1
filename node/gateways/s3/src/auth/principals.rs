//! The principals that a policy names. A stored policy refers to principals by their unique ids. When the policy is
//! shown, the ids are replaced with names.
//!
//! The list of principals is used only when a policy is stored or shown. Access decisions use only `as_caller`.

use meridian_object::{Identity, ObjectError, Objects};
use meridian_policy::{KnownPrincipal, UserCaller, principals_in};

/// The principals that these policies of the account `owner` may name.
///
/// # Errors
/// `Unavailable`, `Storage`.
pub(crate) async fn known_principals(
    objects: &Objects,
    documents: &[&str],
    owner: &str,
) -> Result<Vec<KnownPrincipal>, ObjectError> {
    let texts = documents.iter().flat_map(|document| principals_in(document)).collect();
    Ok(objects.accounts().principals(texts, owner).await?.into_iter().map(known_principal).collect())
}

fn known_principal(identity: Identity) -> KnownPrincipal {
    let arn = match identity.role_session {
        Some(_) => format!("arn:aws:iam::{}:role{}{}", identity.account, identity.path, identity.name),
        None => identity.arn(),
    };
    KnownPrincipal { caller: as_caller(&identity), arn }
}

/// Converts an identity to a `UserCaller` that has no policies yet.
pub(crate) fn as_caller(identity: &Identity) -> UserCaller {
    UserCaller {
        id: identity.id.clone(),
        name: identity.name.clone(),
        account: identity.account.clone(),
        tenant: identity.tenant.clone(),
        admin: identity.admin,
        is_member: identity.is_member(),
        role_session: identity.role_session.clone(),
        ..UserCaller::default()
    }
}
