//! Authorises a request. The module `authentication` has already verified its signature.
//!
//! Invariants: the XML body of a signed request is read only after the signature is verified. An anonymous request is
//! checked once before its XML body is read. If the request would be denied regardless of the body's content, the body
//! is not read.

use futures::FutureExt;
use http::request::Parts;
use s3s::S3Result;

use crate::auth::guard::trails::is_administrative;
use crate::auth::guard::{Authorized, Guard};
use crate::auth::policy_request::PolicyRequest;
use crate::protocol::context::RequestContext;
#[cfg(test)]
use crate::protocol::errors::access_denied;
use crate::protocol::operation::Operation;
use crate::protocol::xml_body::{UnreadDocument, XmlPermit};

/// Authorises the requests of one gateway.
pub(crate) enum Access {
    Guarded(Guard),
    /// Allows every signed request. Used by tests that run without stored users, buckets and policies.
    #[cfg(test)]
    Signed,
}

impl Access {
    /// Authorises a request. Its XML body (`document`) is read first, because policies can depend on the content. The
    /// memory for the body stays reserved as long as the returned permit is held.
    ///
    /// # Errors
    /// The errors of `Guard::check`. Also fails if the XML body can't be read.
    pub async fn authorize(
        &self,
        operation: Operation,
        parts: &Parts,
        document: Option<UnreadDocument>,
        context: &RequestContext,
    ) -> S3Result<(Authorized, Option<XmlPermit>)> {
        let guard = match self {
            Self::Guarded(guard) => guard.for_request(context),
            #[cfg(test)]
            Self::Signed => {
                context.principal().ok_or_else(access_denied)?;
                return Ok((Authorized::without_guard(operation), read(document, context).await?));
            }
        };
        if guard.audit.is_none() || !is_administrative(operation) {
            return check(&guard, operation, parts, document, context).await;
        }
        // The refused attempts of known senders are recorded too.
        let (bucket, is_signed) = (context.target.bucket().unwrap_or_default(), context.principal().is_some());
        if is_signed {
            guard.audit_bucket(operation, bucket, context).boxed().await?;
        }
        let authorized = check(&guard, operation, parts, document, context).boxed().await?;
        if !is_signed {
            guard.audit_bucket(operation, bucket, context).boxed().await?;
        }
        Ok(authorized)
    }
}

async fn check(
    guard: &Guard,
    operation: Operation,
    parts: &Parts,
    document: Option<UnreadDocument>,
    context: &RequestContext,
) -> S3Result<(Authorized, Option<XmlPermit>)> {
    guard.await_session(&parts.headers, context).await?;
    let request = PolicyRequest::new(operation, &parts.uri, &parts.headers, context, guard.now_unix_ms());
    let path = context.target.path();
    let Some(document) = document else {
        return Ok((guard.check(request, path, context).await?, None));
    };
    if request.principal.is_none() {
        guard.check_unread(request, path, context).boxed().await?;
    }
    let permit = read(Some(document), context).boxed().await?;
    let body = context.body.xml().map(|body| &body[..]);
    Ok((guard.check(PolicyRequest { body, ..request }, path, context).boxed().await?, permit))
}

impl Access {
    /// Checks an anonymous request before it is forwarded to another datacenter. The body is not read here, and the
    /// other datacenter makes the final decision.
    ///
    /// # Errors
    /// Those of `Guard::check`.
    pub async fn check_anonymous(&self, operation: Operation, parts: &Parts, context: &RequestContext) -> S3Result<()> {
        match self {
            Self::Guarded(guard) => {
                let guard = guard.for_request(context);
                let request = PolicyRequest::new(operation, &parts.uri, &parts.headers, context, guard.now_unix_ms());
                guard.check_unread(request, context.target.path(), context).await
            }
            #[cfg(test)]
            Self::Signed => Err(access_denied()),
        }
    }
}

/// Reads a request's XML body, if it has one, and stores it in `context` for the guard and for the operation.
async fn read(document: Option<UnreadDocument>, context: &RequestContext) -> S3Result<Option<XmlPermit>> {
    let Some(document) = document else { return Ok(None) };
    let (bytes, permit) = document.read(context).await?;
    context.body.set_xml(bytes);
    Ok(permit)
}
