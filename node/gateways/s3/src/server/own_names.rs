//! Leads the owner of a bucket that is set aside to that bucket, under the name that it has created
//! (docs/design/names.md).
//!
//! Invariant (`no-shared-name`): the name is replaced before the request is authorised, so it gets only what the same
//! request would get under the new name.

use http::HeaderValue;
use http::request::Parts;
use meridian_object::Objects;

use crate::protocol::context::RequestContext;
use crate::protocol::copy_source::COPY_SOURCE;

/// Call this after the signature is verified. A sender with policies is left out, because a `Deny` that names the
/// bucket would no longer apply.
pub(crate) fn lead_to_own_buckets(objects: &Objects, parts: &mut Parts, context: &RequestContext) {
    let Some(sender) = context.principal().filter(|it| it.identity.policies.is_empty() && it.session.is_none()) else {
        return;
    };
    let own = |name: &str| objects.buckets().aside_name_of(name, sender.owner());
    if let Some(aside) = context.target.bucket().and_then(own) {
        context.target.redirect(aside.to_string());
    }
    if let Some(source) = parts.headers.get_mut(COPY_SOURCE)
        && let Some((bucket, key)) = source.to_str().ok().and_then(|it| it.trim_start_matches('/').split_once('/'))
        && let Some(Ok(renamed)) = own(bucket).map(|aside| HeaderValue::from_str(&format!("/{aside}/{key}")))
    {
        *source = renamed;
    }
}
