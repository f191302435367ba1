//! The port for websites (docs/reference/websites.md). The host names the bucket, and the path an object.
//!
//! Invariants: every object is read as by a GetObject without a signature, so a website shows only what is public. No
//! query parameter and no credential of the visitor reaches that read.

use std::sync::Arc;
use std::time::Instant;

use futures::FutureExt;
use http::header::{
    CONTENT_LENGTH, CONTENT_TYPE, HOST, IF_MATCH, IF_MODIFIED_SINCE, IF_NONE_MATCH, IF_RANGE, IF_UNMODIFIED_SINCE,
    LOCATION, RANGE, REFERER, USER_AGENT,
};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode};
use meridian_http_listener::{Connection, Peer, RequestBody};
use meridian_object::{DocumentKind, Objects};
use meridian_sigv4::{percent_decoded, percent_encoded};
use s3s::dto::WebsiteConfiguration;
use s3s::{Body, S3Error, S3ErrorCode, S3Result};

use crate::bucket::cors::{CrossOrigin, preflight};
use crate::bucket::website::Visit;
use crate::object::attributes::REDIRECT;
use crate::protocol::context::RequestContext;
use crate::protocol::document_xml::from_text;
use crate::protocol::error_details::outage_of;
use crate::protocol::error_response::note_error;
use crate::protocol::errors::{error, method_not_allowed, slow_down, unavailable};
use crate::protocol::object_errors::object_error;
use crate::protocol::operation::Operation;
use crate::protocol::target::{Domains, Target, host_of};
use crate::protocol::wire_values::bucket_name;
use crate::server::respond::{Responder, add_ids};

/// The visitor's headers that policies may test.
const FOR_POLICIES: [HeaderName; 2] = [REFERER, USER_AGENT];
/// Those that apply to the requested object, but not to the error document.
const CONDITIONS: [HeaderName; 6] = [RANGE, IF_RANGE, IF_MATCH, IF_NONE_MATCH, IF_MODIFIED_SINCE, IF_UNMODIFIED_SINCE];

/// One request of a visitor.
struct Page<'a> {
    responder: &'a Responder,
    parts: &'a Parts,
    context: &'a Arc<RequestContext>,
}

impl Responder {
    /// A host that is no subdomain of `domains` is the name of the bucket.
    pub async fn respond_to_visitor(
        &self,
        domains: &Domains,
        request: Request<RequestBody>,
        peer: Peer,
    ) -> Response<Body> {
        let (started, (mut parts, _)) = (Instant::now(), request.into_parts());
        let connection = parts.extensions.remove::<Connection>().unwrap_or_default();
        let host = host_of(&parts.headers, &parts.uri);
        let bucket = domains.bucket(host).unwrap_or_else(|| host.split(':').next().unwrap_or_default());
        let key = percent_decoded(parts.uri.path().strip_prefix('/').unwrap_or_default());
        let target = Target::named(bucket.to_ascii_lowercase(), key.clone().unwrap_or_default());
        let context = RequestContext::on(connection, self.ids.next(), Some(peer), target);
        context.set_operation("Website");
        let page = Page { responder: self, parts: &parts, context: &context };
        let busy = || Err(slow_down("Too many requests are running."));
        let outcome = match (key, self.unauthenticated.enter(), self.objects()) {
            (None, ..) => Err(error(S3ErrorCode::InvalidURI, "Couldn't parse the specified URI.")),
            (_, Some((_place, eviction)), Some(objects)) => tokio::select! {
                biased;
                outcome = page.respond(objects) => outcome,
                () = eviction.evicted() => busy(),
            },
            _ => busy(),
        };
        let mut response = outcome.unwrap_or_else(|failure| error_page(&failure, &context));
        add_ids(response.headers_mut(), &context);
        if parts.method != Method::OPTIONS {
            self.add_cross_origin(CrossOrigin::of(&parts.method, &parts.headers), &context, response.headers_mut());
        }
        self.report(&context, &parts.method, parts.uri.path(), &response, None, started.elapsed());
        let note = self.note_of(&context, &mut response);
        response.extensions_mut().insert(note);
        response
    }
}

impl Page<'_> {
    async fn respond(&self, objects: &Objects) -> S3Result<Response<Body>> {
        let (Parts { method, headers, uri, .. }, target) = (self.parts, &self.context.target);
        if self.responder.forward.as_ref().is_some_and(|forward| forward.stand_in().is_some()) {
            return Err(unavailable("This datacenter does not have all objects yet.".to_owned(), 5));
        }
        let no_bucket = |_| error(S3ErrorCode::NoSuchBucket, "The specified bucket does not exist");
        let name = bucket_name(target.bucket().unwrap_or_default()).map_err(no_bucket)?;
        let row = objects.buckets().head_bucket(&name).await.map_err(|failure| object_error(failure, None))?;
        let text = "The specified bucket does not have a website configuration";
        let absent = || error(S3ErrorCode::NoSuchWebsiteConfiguration, text);
        let website: WebsiteConfiguration =
            from_text(row.settings.document(DocumentKind::Website).ok_or_else(absent)?)?;
        match *method {
            Method::GET | Method::HEAD => {}
            Method::OPTIONS => return preflight(objects, target.bucket(), headers).await,
            _ => return Err(method_not_allowed()),
        }
        let protocol = if self.context.secure { "https" } else { "http" };
        let (key, query) = (target.key(), uri.query().map(|query| format!("?{query}")).unwrap_or_default());
        let visit = Visit { protocol, host: host_of(headers, uri), key };
        if let Some((status, location)) = visit.redirect(&website, None) {
            return redirect(status, &(location + &query));
        }
        let suffix = website.index_document.as_ref().map_or("", |index| &index.suffix);
        let is_folder = key.is_empty() || key.ends_with('/');
        let failure = match self.read(method, &[key, if is_folder { suffix } else { "" }].concat(), &CONDITIONS).await {
            Ok(response) => return followed(response, None),
            Err(failure) => failure,
        };
        let status = failure.status_code().unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let is_absent = matches!(status, StatusCode::FORBIDDEN | StatusCode::NOT_FOUND);
        if is_absent && !is_folder && self.read(&Method::HEAD, &format!("{key}/{suffix}"), &[]).await.is_ok() {
            return redirect(StatusCode::FOUND, &(visit.location(None, None, &format!("{key}/")) + &query));
        }
        if let Some((status, location)) = visit.redirect(&website, Some(status)) {
            return redirect(status, &(location + &query));
        }
        match website.error_document.filter(|_| is_absent) {
            Some(document) => followed(self.read(method, &document.key, &[]).await.or(Err(failure))?, Some(status)),
            None => Err(failure),
        }
    }

    async fn read(&self, method: &Method, key: &str, conditions: &[HeaderName]) -> S3Result<Response<Body>> {
        let (responder, bucket) = (self.responder, self.context.target.bucket().unwrap_or_default());
        let target = Target::named(bucket.to_owned(), key.to_owned());
        target.check()?;
        let path = format!("/{bucket}/{}", percent_encoded(key.as_bytes(), true));
        let request = Request::builder().method(method).uri(path).header(HOST, "website").body(());
        let (mut parts, ()) = request.map_err(|_| S3Error::new(S3ErrorCode::InvalidURI))?.into_parts();
        let passed = |name: &HeaderName| Some((name.clone(), self.parts.headers.get(name)?.clone()));
        parts.headers.extend(FOR_POLICIES.iter().chain(conditions).filter_map(passed).collect::<HeaderMap>());
        let context = RequestContext::on(Connection::default(), self.context.id.clone(), self.context.client, target);
        context.set_trace(meridian_object::RequestTrace::new(meridian_object::Ack::Local));
        let operation = if method == Method::HEAD { Operation::HeadObject } else { Operation::GetObject };
        let (authorized, _) = responder.access.authorize(operation, &parts, None, &context).boxed().await?;
        responder.dispatch(&authorized, parts, Body::empty(), &context).boxed().await
    }
}

/// The response for an object, which may be a redirect.
fn followed(mut response: Response<Body>, status: Option<StatusCode>) -> S3Result<Response<Body>> {
    if let Some(location) = response.headers().get(REDIRECT) {
        return redirect(StatusCode::MOVED_PERMANENTLY, &String::from_utf8_lossy(location.as_bytes()));
    }
    *response.status_mut() = status.unwrap_or(response.status());
    Ok(response)
}

fn redirect(status: StatusCode, location: &str) -> S3Result<Response<Body>> {
    let response = Response::builder().status(status).header(LOCATION, location).header(CONTENT_LENGTH, 0);
    response.body(Body::empty()).map_err(|_| error(S3ErrorCode::InvalidRequest, "The redirect is not a valid URL."))
}

/// The page has no text of the visitor, and no message that might name nodes.
fn error_page(failure: &S3Error, context: &RequestContext) -> Response<Body> {
    let (status, code) = (failure.status_code().unwrap_or(StatusCode::INTERNAL_SERVER_ERROR), failure.code().as_str());
    let page = format!(
        "<!DOCTYPE html>\n<title>{status}</title>\n<h1>{status}</h1>\n<ul>\n<li>Code: {code}</li>\n\
         <li>RequestId: {}</li>\n</ul>\n",
        context.id
    );
    let mut response = Response::new(Body::empty());
    (*response.status_mut(), *response.headers_mut()) = (status, failure.headers().cloned().unwrap_or_default());
    note_error(&mut response, code, outage_of(failure));
    if status != StatusCode::NOT_MODIFIED {
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
        *response.body_mut() = Body::from(page);
    }
    response
}
