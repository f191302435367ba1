//! Serves the query API of IAM and STS at the S3 endpoint. A request is a form that is posted to `/` and signed for
//! `iam` or `sts`. The response uses the XML format of those services. Accounts use this API to manage their own users,
//! groups, roles and policies; administrators can manage these entities in all accounts.
//!
//! Permissions come from the same policies as for S3, with actions named `iam:…` and `sts:…`. Invariants: no action
//! runs before its signature is verified, except those of `sign_on`; a secret key is returned only once, by the request
//! that creates it; a caller without permission gets `AccessDenied` whether the entity exists or not.
//!
//! Source: <https://docs.aws.amazon.com/IAM/latest/APIReference/Welcome.html>,
//! <https://docs.aws.amazon.com/STS/latest/APIReference/welcome.html>

mod actions;
mod call;
mod form;
mod groups;
mod inline;
mod keys;
mod managed;
mod page;
mod providers;
mod response;
mod roles;
mod sign_on;
mod sts;
mod turns;
mod users;
mod versions;

use std::sync::Arc;

use actions::Action;
use bytes::Bytes;
use call::Call;
use form::Form;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use http::request::Parts;
use http::{Method, Response};
use meridian_http_listener::KeyLimits;
use meridian_object::{MemberKind, ObjectError, Objects, SessionError, SourceKey};
use meridian_sigv4::{Claim, PayloadHash, Verifier, VerifyError};
use response::{IamError, Service, error_response, success_response};
use s3s::Body;

use crate::auth::credentials::CredentialsProvider;
use crate::auth::guard::Guard;
use crate::auth::key_holder::{Signer, session_principal};
use crate::auth::policy_request::PolicyRequest;
use crate::protocol::context::RequestContext;
use crate::protocol::operation::Operation;
use crate::protocol::principal::Principal;
use crate::protocol::signature_fields::session_token;

/// Size limit of a form. It leaves room for two URL-encoded policy documents.
const FORM_SIZE_MAX: u64 = 256 << 10;
const FORM_TYPE: &str = "application/x-www-form-urlencoded";

/// Handles the IAM and STS requests of one gateway.
pub(crate) struct Iam {
    objects: Objects,
    credentials: Arc<dyn CredentialsProvider>,
    guard: Guard,
    /// Limits the number of concurrent requests per access key.
    keys: Arc<KeyLimits>,
    iam: Verifier,
    sts: Verifier,
    sign_ins: turns::Turns,
}

impl Iam {
    pub fn new(
        objects: Objects,
        credentials: Arc<dyn CredentialsProvider>,
        guard: Guard,
        keys: Arc<KeyLimits>,
    ) -> Self {
        Self {
            objects,
            credentials,
            guard,
            keys,
            iam: Verifier::new("iam"),
            sts: Verifier::new("sts"),
            sign_ins: Default::default(),
        }
    }

    /// Whether a request is for IAM or STS. S3 itself has no form that is posted to `/`.
    pub fn is_query(parts: &Parts) -> bool {
        if parts.method != Method::POST || parts.uri.path() != "/" {
            return false;
        }
        let content_type = parts.headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
        content_type.split(';').next().unwrap_or_default().trim().eq_ignore_ascii_case(FORM_TYPE)
    }

    /// The form of a sign-in that has its parameters in the query, as MinIO's SDKs send them. The access log hides the
    /// secrets among them.
    pub fn form_in_query(parts: &Parts) -> Option<Bytes> {
        let query = parts.uri.query().filter(|_| parts.method == Method::POST && parts.uri.path() == "/")?;
        let mut actions = query.split('&').filter_map(|pair| pair.strip_prefix("Action="));
        actions.any(|action| sign_on::ACTIONS.contains(&action)).then(|| Bytes::copy_from_slice(query.as_bytes()))
    }

    /// Whether a form is too long, or has no `Content-Length`.
    pub fn is_too_long(parts: &Parts) -> bool {
        let length = parts.headers.get(CONTENT_LENGTH).and_then(|value| value.to_str().ok()?.parse::<u64>().ok());
        length.is_none_or(|length| length > FORM_SIZE_MAX)
    }

    pub fn too_long(context: &RequestContext) -> Response<Body> {
        error_response(Service::Iam, &IamError::new("RequestEntityTooLarge", 413, "The form is too long."), &context.id)
    }

    /// Responds to a request whose body has been read.
    pub async fn respond(&self, parts: &Parts, body: &Bytes, context: &RequestContext) -> Response<Body> {
        let form = Form::parse(body);
        let service = Service::of(form.as_ref().ok().and_then(|form| form.text("Version")));
        let response = match form {
            Ok(form) => self.run(parts, body, form, context).await,
            Err(failure) => Err(failure),
        };
        match response {
            Ok((action, result)) => success_response(service, action, &result, &context.id),
            Err(failure) => error_response(service, &failure, &context.id),
        }
    }

    async fn run(
        &self,
        parts: &Parts,
        body: &Bytes,
        form: Form,
        context: &RequestContext,
    ) -> Result<(&'static str, String), IamError> {
        let name = form.required("Action")?.to_owned();
        if let Some(action) = sign_on::ACTIONS.into_iter().find(|action| *action == name) {
            return Ok((action, Box::pin(self.sign_on(action, parts, &form, context)).await?));
        }
        if name == "AssumeRoleWithSAML" {
            return Err(IamError::new("NotImplemented", 501, format!("{name} is not implemented here.")));
        }
        let claim = Claim::parse(parts).map_err(signature_error)?;
        let principal = Arc::new(self.authenticate(parts, body, &claim).await?);
        let signed_with = (claim.access_key(), session_token(&parts.headers, &parts.uri));
        Signer::note(context, &self.credentials, signed_with, Arc::clone(&principal));
        if !context.take_permit(&self.keys, claim.access_key(), &principal) {
            return Err(IamError::new("Throttling", 400, "Rate exceeded")); // as in IAM
        }
        let Some(known) = Action::named(&name) else {
            return match KNOWN_ELSEWHERE.contains(&name.as_str()) {
                true => Err(IamError::new("NotImplemented", 501, format!("{name} is not implemented here."))),
                false => Err(IamError::new("InvalidAction", 400, format!("Could not find operation {name}."))),
            };
        };
        let (action, operation) = (known.name, Operation::Iam(known.name));
        context.set_operation(action);
        // A call that names nothing concerns the caller.
        let (resource, details) = known.audited(&form);
        let resource = resource.unwrap_or(&principal.identity.name);
        let audited = self.guard.audit(operation, resource, details, context).await;
        audited.map_err(|failure| IamError::new("ServiceUnavailable", 503, failure.to_string()))?;
        sts::check_session(&principal, action)?;
        known.check(&form)?;
        let request = PolicyRequest::new(operation, &parts.uri, &parts.headers, context, self.guard.now_unix_ms());
        let denied = |_| IamError::new("AccessDenied", 403, "A policy of the caller can't be read.");
        let caller = self.guard.caller(Some(&principal)).map_err(denied)?.ok_or_else(IamError::missing_token)?;
        let source = match &principal.session {
            Some(session) => session.source.clone(),
            None => Some(SourceKey::new(claim.access_key(), &principal.secret_key)),
        };
        let objects = &self.objects.traced(&context.trace());
        objects.rows().vouch_for_date();
        let (keys, outcome) = (request.context(), &context.outcome);
        let call = Call { objects, form, principal: &principal, source, caller, context: keys, outcome };
        Ok((action, dispatch(&call, action).await?))
    }

    /// Only a success gets into the audit trail, because anonymous clients could otherwise fill it. The credentials are
    /// not returned before the record is durable.
    async fn sign_on(
        &self,
        action: &'static str,
        parts: &Parts,
        form: &Form,
        context: &RequestContext,
    ) -> Result<String, IamError> {
        context.set_operation(action);
        let operation = Operation::Iam(action);
        let keys =
            PolicyRequest::new(operation, &parts.uri, &parts.headers, context, self.guard.now_unix_ms()).context();
        let busy = || IamError::new("IDPCommunicationError", 503, "Too many users are signing in from this address.");
        let _turn = self.sign_ins.wait(context.peer).await.ok_or_else(busy)?;
        let issued = sign_on::run(&self.objects, action, form, keys).await;
        let sign_on::Issued { session, result, details } = issued.inspect_err(|failure| {
            tracing::info!(action, client = ?context.peer, reason = ?failure.message, "a sign-in is refused");
        })?;
        let principal = self.claimed(&session.access_key, Some(session.token)).await?;
        let resource = principal.identity.id.clone();
        context.set_principal(Arc::new(principal));
        let audited = self.guard.audit(operation, &resource, details, context).await;
        audited.map_err(|failure| IamError::new("ServiceUnavailable", 503, failure.to_string()))?;
        Ok(result)
    }

    async fn authenticate(&self, parts: &Parts, body: &Bytes, claim: &Claim<'_>) -> Result<Principal, IamError> {
        let verifier = match claim.scope().service.as_str() {
            "sts" => &self.sts,
            _ => &self.iam, // if the service is unknown, this verifier reports that `iam` was expected
        };
        let principal = self.claimed(claim.access_key(), session_token(&parts.headers, &parts.uri)).await?;
        let (hash, now_unix_ms) = (PayloadHash::of(body), self.guard.now_unix_ms());
        verifier.verify(parts, claim, &principal.secret_key, Some(&hash), now_unix_ms).map_err(signature_error)?;
        Ok(principal)
    }

    /// The principal whose access key the request names.
    async fn claimed(&self, access_key: &str, token: Option<String>) -> Result<Principal, IamError> {
        let is_session = self.credentials.session_secret(access_key).is_some();
        match (is_session, token) {
            (false, token) => {
                let found = self.credentials.principal(access_key).await;
                let found = found.map_err(|failure| users_unknown(&failure.0))?;
                found.filter(|_| token.is_none()).ok_or_else(IamError::unknown_key)
            }
            (true, Some(token)) => {
                session_principal(&*self.credentials, access_key, &token).await.map_err(|failure| match failure {
                    SessionError::Invalid | SessionError::Gone => IamError::unknown_key(),
                    SessionError::Expired => {
                        IamError::new("ExpiredToken", 403, "The security token included in the request is expired")
                    }
                    SessionError::Unknown(failure) => users_unknown(&failure),
                })
            }
            (true, None) => Err(IamError::unknown_key()),
        }
    }
}

fn users_unknown(failure: &ObjectError) -> IamError {
    tracing::warn!(%failure, "the users can't be read");
    IamError::new("ServiceUnavailable", 503, "The users can't be looked up now. Please try again.").because_of(failure)
}

fn signature_error(failure: VerifyError) -> IamError {
    match failure {
        VerifyError::Missing => IamError::missing_token(),
        VerifyError::Malformed | VerifyError::Date | VerifyError::Unsigned(_) => {
            IamError::new("IncompleteSignature", 400, failure.to_string())
        }
        VerifyError::Skewed { .. } | VerifyError::Expired | VerifyError::Service { .. } | VerifyError::Payload => {
            IamError::new("SignatureDoesNotMatch", 403, failure.to_string())
        }
        VerifyError::Mismatch => IamError::new(
            "SignatureDoesNotMatch",
            403,
            "The request signature we calculated does not match the signature you provided. Check your AWS Secret \
             Access Key and signing method.",
        ),
    }
}

/// Actions that AWS has and this store does not support. They get 501 instead of `InvalidAction`.
const KNOWN_ELSEWHERE: [&str; 15] = [
    "CreateInstanceProfile",
    "CreateLoginProfile",
    "CreateSAMLProvider",
    "CreateServiceLinkedRole",
    "DecodeAuthorizationMessage",
    "DeleteRolePermissionsBoundary",
    "DeleteUserPermissionsBoundary",
    "GetAccessKeyLastUsed",
    "GetAccountAuthorizationDetails",
    "GetAccountPasswordPolicy",
    "GetAccountSummary",
    "GetFederationToken",
    "PutRolePermissionsBoundary",
    "PutUserPermissionsBoundary",
    "SimulatePrincipalPolicy",
];

/// Runs an `Action`; returns the content of its result element.
async fn dispatch(call: &Call<'_>, action: &str) -> Result<String, IamError> {
    use MemberKind::{Group, Policy, Provider, Role, User};
    match action {
        "CreateUser" => call.create_user().await,
        "GetUser" => call.get_user().await,
        "ListUsers" => call.list(User).await,
        "UpdateUser" => call.rename(User).await,
        "DeleteUser" => call.delete_user().await,
        "GetLoginProfile" | "DeleteLoginProfile" => call.no_login_profile(action).await,
        "ListMFADevices" => call.none_of_user(action, "MFADevices").await,
        "ListSSHPublicKeys" => call.none_of_user(action, "SSHPublicKeys").await,
        "ListServiceSpecificCredentials" => call.none_of_user(action, "ServiceSpecificCredentials").await,
        "ListSigningCertificates" => call.none_of_user(action, "Certificates").await,
        "ListVirtualMFADevices" => call.none_of_account(action, "VirtualMFADevices"),
        "ListAccountAliases" => call.none_of_account(action, "AccountAliases"),
        "ListOpenIDConnectProviders" => call.list_providers().await,
        "CreateOpenIDConnectProvider" => call.create_provider().await,
        "GetOpenIDConnectProvider" => call.get_provider().await,
        "DeleteOpenIDConnectProvider"
        | "AddClientIDToOpenIDConnectProvider"
        | "RemoveClientIDFromOpenIDConnectProvider"
        | "UpdateOpenIDConnectProviderThumbprint" => call.change_provider(action).await,
        "TagOpenIDConnectProvider" => call.tag(Provider).await,
        "UntagOpenIDConnectProvider" => call.untag(Provider).await,
        "ListOpenIDConnectProviderTags" => call.list_tags(Provider).await,
        "ListSAMLProviders" => call.none_of_account(action, "SAMLProviderList"),
        "CreateAccessKey" => call.create_access_key().await,
        "ListAccessKeys" => call.list_access_keys().await,
        "UpdateAccessKey" => call.update_access_key().await,
        "DeleteAccessKey" => call.delete_access_key().await,
        "CreateGroup" => call.create_group().await,
        "GetGroup" => call.get_group().await,
        "ListGroups" => call.list(Group).await,
        "UpdateGroup" => call.rename(Group).await,
        "DeleteGroup" => call.delete_group().await,
        "AddUserToGroup" => call.set_membership(true).await,
        "RemoveUserFromGroup" => call.set_membership(false).await,
        "ListGroupsForUser" => call.list_groups_for_user().await,
        "CreateRole" => call.create_role().await,
        "GetRole" => call.get_role().await,
        "ListRoles" => call.list(Role).await,
        "UpdateRole" | "UpdateRoleDescription" => call.update_role(action).await,
        "UpdateAssumeRolePolicy" => call.update_trust().await,
        "DeleteRole" => call.delete_role().await,
        "ListInstanceProfilesForRole" => call.list_instance_profiles().await,
        "CreatePolicy" => call.create_policy().await,
        "GetPolicy" => call.get_policy().await,
        "GetPolicyVersion" => call.get_policy_version().await,
        "CreatePolicyVersion" => call.create_policy_version().await,
        "SetDefaultPolicyVersion" => call.set_default_policy_version().await,
        "DeletePolicyVersion" => call.delete_policy_version().await,
        "ListPolicyVersions" => call.list_policy_versions().await,
        "ListPolicies" => call.list_policies().await,
        "DeletePolicy" => call.delete_policy().await,
        "ListEntitiesForPolicy" => call.list_entities_for_policy().await,
        "PutUserPolicy" => call.put_inline(User).await,
        "GetUserPolicy" => call.get_inline(User).await,
        "ListUserPolicies" => call.list_inline(User).await,
        "DeleteUserPolicy" => call.delete_inline(User).await,
        "PutGroupPolicy" => call.put_inline(Group).await,
        "GetGroupPolicy" => call.get_inline(Group).await,
        "ListGroupPolicies" => call.list_inline(Group).await,
        "DeleteGroupPolicy" => call.delete_inline(Group).await,
        "PutRolePolicy" => call.put_inline(Role).await,
        "GetRolePolicy" => call.get_inline(Role).await,
        "ListRolePolicies" => call.list_inline(Role).await,
        "DeleteRolePolicy" => call.delete_inline(Role).await,
        "AttachUserPolicy" => call.set_attached(User, true).await,
        "DetachUserPolicy" => call.set_attached(User, false).await,
        "ListAttachedUserPolicies" => call.list_attached(User).await,
        "AttachGroupPolicy" => call.set_attached(Group, true).await,
        "DetachGroupPolicy" => call.set_attached(Group, false).await,
        "ListAttachedGroupPolicies" => call.list_attached(Group).await,
        "AttachRolePolicy" => call.set_attached(Role, true).await,
        "DetachRolePolicy" => call.set_attached(Role, false).await,
        "ListAttachedRolePolicies" => call.list_attached(Role).await,
        "TagUser" => call.tag(User).await,
        "UntagUser" => call.untag(User).await,
        "ListUserTags" => call.list_tags(User).await,
        "TagRole" => call.tag(Role).await,
        "UntagRole" => call.untag(Role).await,
        "ListRoleTags" => call.list_tags(Role).await,
        "TagPolicy" => call.tag(Policy).await,
        "UntagPolicy" => call.untag(Policy).await,
        "ListPolicyTags" => call.list_tags(Policy).await,
        "GetCallerIdentity" => Ok(sts::Sts(call).caller_identity()),
        "AssumeRole" => sts::Sts(call).assume_role().await,
        "GetSessionToken" => sts::Sts(call).session_token().await,
        _ => Err(IamError::new("InvalidAction", 400, "Could not find operation.")), // unreachable
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_forms_posted_to_the_root_are_iam_or_sts_requests() {
        let parts = |method: Method, uri: &str, content_type: &str| {
            let request = http::Request::builder().method(method).uri(uri).header(CONTENT_TYPE, content_type);
            request.body(()).unwrap().into_parts().0
        };
        assert!(Iam::is_query(&parts(Method::POST, "/", "application/x-www-form-urlencoded; charset=utf-8")));
        assert!(!Iam::is_query(&parts(Method::POST, "/b", FORM_TYPE)));
        assert!(!Iam::is_query(&parts(Method::PUT, "/", FORM_TYPE)));
        assert!(!Iam::is_query(&parts(Method::POST, "/", "multipart/form-data; boundary=x")));
        assert!(Iam::is_too_long(&parts(Method::POST, "/", FORM_TYPE)));
    }
}
