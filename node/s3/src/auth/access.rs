//! Authorises a request. `authentication` has verified its signature.
//!
//! Invariants: a request's XML document is read only after the signature is verified, or when anonymous clients may
//! send it.

use futures::FutureExt;
use http::request::Parts;
use s3s::S3Result;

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
    /// Allows every signed request. Used by tests that run without a catalog.
    #[cfg(test)]
    Signed,
}

impl Access {
    /// Authorises a request. Its document is read first, because policies can depend on its content; the document's
    /// memory is reserved as long as the permit is held.
    ///
    /// # Errors
    /// Those of `Guard::check`, and of a document that can't be read.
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
        let body = context.xml().map(|body| &body[..]);
        Ok((guard.check(PolicyRequest { body, ..request }, path, context).boxed().await?, permit))
    }
}

impl Access {
    /// Whether an anonymous request may be forwarded to another datacenter, which decides on it.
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

/// Reads a request's document, if it has one, for the guard and for the operation.
async fn read(document: Option<UnreadDocument>, context: &RequestContext) -> S3Result<Option<XmlPermit>> {
    let Some(document) = document else { return Ok(None) };
    let (bytes, permit) = document.read(context).await?;
    context.set_xml(bytes);
    Ok(permit)
}
