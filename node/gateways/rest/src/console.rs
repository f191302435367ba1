//! The web console at `/ui`: static files in the binary, and an S3 endpoint for the console's own requests.
//!
//! ```text
//! GET  /                   leads to /ui
//! GET  /ui, /ui/FILE       the pages                                                    unsigned: they hold no data
//! GET  /ui/from/ISSUER     the start page, for a user whom that provider sends back
//! GET  /ui/sign-in…        the ways to sign in, and the addresses of the other ports    unsigned
//! .../ui/s3/BUCKET/KEY     the S3 gateway, as on the S3 port. The signature covers `/BUCKET/KEY`
//! ```
//!
//! The console signs its requests in the browser, so the server keeps no session that a page of another site could
//! abuse. A browser lets a page read only same-origin responses, so S3 is also served on the console's port, below
//! `/ui/s3` (docs/design/console.md).
//!
//! Invariants: the pages load nothing from elsewhere; a stored object, such as an HTML file, never runs scripts in the
//! console's origin (`isolate`).

use std::sync::OnceLock;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode, Uri, header};
use axum::response::{IntoResponse, Redirect, Response};
use meridian_admin_api::ClaimMapping;
use meridian_http_api::{S3Handler, refuse};
use meridian_http_listener::{Peer, RequestBody};
use meridian_object::{Accounts, Provider};
use serde::Serialize;
use utoipa::ToSchema;

use crate::openapi::{ANY, Description, JSON, NOT_FOUND, Routes, UNAVAILABLE};

/// The S3 gateway is served below this path.
const S3_PREFIX: &str = "/ui/s3";

/// The Content Security Policy of the console's pages. They may not load anything from other origins, run inline
/// scripts, build markup from strings, or be shown in a frame. The one policy for markup, `xml`, only parses
/// responses of S3 into documents that are never shown.
const PAGE_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data: blob:; \
    media-src 'self'; font-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; \
    frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types xml";

/// The Content Security Policy of objects that clients have stored. These objects may run scripts, but only in a
/// sandbox that has a separate origin.
const DOCUMENT_POLICY: &str = "sandbox allow-downloads allow-forms allow-modals allow-popups allow-scripts";

/// Media types that run no scripts in a browser.
const PASSIVE_TYPES: [&str; 7] =
    ["application/octet-stream", "image/", "text/plain", "application/json", "video/", "audio/", "application/pdf"];

/// The names and the contents of the console's files. `NAME.gz` is the compressed form of `NAME`.
pub type ConsoleFiles = &'static [(&'static str, &'static [u8])];

static FILES: OnceLock<ConsoleFiles> = OnceLock::new();

/// Gives all nodes of this process the files of the console. The program embeds them, so that a change of the console
/// does not compile this crate again.
pub fn install_console(files: ConsoleFiles) {
    let _ = FILES.set(files);
}

const PAGE: &str = "index.html";
const WITHOUT_FILES: &str = "<!doctype html><html lang=en><title>Meridian</title><h1>This program has no console</h1>\
    <p>Node.js or npm was missing when it was built, or npm could not download the console's libraries. Install \
    Node.js 18 or newer and npm, and repeat <code>cargo install</code> or <code>cargo build</code>. S3, REST and \
    the commands work without the console.</html>";
const MEDIA_TYPES: [(&str, &str); 6] = [
    (".html", "text/html; charset=utf-8"),
    (".css", "text/css; charset=utf-8"),
    (".js", "text/javascript; charset=utf-8"),
    (".txt", "text/plain; charset=utf-8"),
    (".svg", "image/svg+xml"),
    (".woff2", "font/woff2"),
];

/// Where clients reach the other ports of the node.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct PublicAddresses {
    /// `s3.public_url`. Without it, the S3 port is on the host of the console.
    pub s3_url: Option<String>,
    pub s3_port: u16,
    pub website_port: Option<u16>,
    pub website_domain: Option<String>,
}

impl PublicAddresses {
    /// The host of `s3_url`, unless that URL has another port than the node, and so belongs to a proxy.
    pub(crate) fn own_host(&self) -> Option<String> {
        let url: Uri = self.s3_url.as_ref()?.parse().ok()?;
        url.host().filter(|_| url.port_u16() == Some(self.s3_port)).map(str::to_owned)
    }
}

#[derive(Clone)]
pub(crate) struct ConsoleState {
    pub accounts: Accounts,
    pub addresses: PublicAddresses,
}

/// What the console needs before a user has signed in.
#[derive(Serialize, ToSchema)]
struct SignInOptions {
    providers: Vec<SignInProvider>,
    ldap: bool,
    addresses: PublicAddresses,
}

#[derive(Serialize, ToSchema)]
struct SignInProvider {
    id: String,
    issuer: String,
    client_id: String,
    scopes: Vec<String>,
    redirect_path: String,
}

/// A node without a quorum must still show the form for access keys.
const PROVIDERS_WAIT: Duration = Duration::from_secs(2);

impl ConsoleState {
    async fn providers(&self) -> Vec<(Provider, SignInProvider)> {
        let providers = tokio::time::timeout(PROVIDERS_WAIT, self.accounts.providers()).await;
        let offered = |provider: Provider| {
            let ClaimMapping { console_client, scopes, .. } = provider.settings.mapping.clone()?;
            let (id, issuer) = (provider.row.name.clone(), provider.settings.url.clone());
            let redirect_path = provider.settings.redirect_path();
            Some((provider, SignInProvider { id, issuer, client_id: console_client?, scopes, redirect_path }))
        };
        providers.into_iter().flatten().flatten().filter_map(offered).collect()
    }
}

async fn sign_in_options(State(state): State<ConsoleState>) -> Json<SignInOptions> {
    let providers = state.providers().await.into_iter().map(|(_, offered)| offered).collect();
    Json(SignInOptions { providers, ldap: state.accounts.has_directory(), addresses: state.addresses })
}

async fn sign_in_page(State(state): State<ConsoleState>, Path(id): Path<String>) -> Response {
    let Some((provider, _)) = state.providers().await.into_iter().find(|(_, offered)| offered.id == id) else {
        return refuse(StatusCode::NOT_FOUND, "there is no such provider; reload the page");
    };
    match state.accounts.authorization_endpoint(&provider).await {
        Ok(url) => Json(url).into_response(),
        Err(failure) => refuse(StatusCode::SERVICE_UNAVAILABLE, &failure.to_string()),
    }
}

pub(crate) fn routes() -> Routes<ConsoleState> {
    let options = Description::new("signInOptions", "The ways to sign in to the console");
    let options = options.response::<SignInOptions>(200, JSON, "The ways");
    let provider = Description::new("signInPage", "Where a provider signs users in")
        .paths("{provider}", &[("provider", "The id of a provider")])
        .response::<String>(200, JSON, "The authorization endpoint")
        .errors(&[NOT_FOUND, UNAVAILABLE]);
    let page = Description::new("console", "The web console").response::<String>(200, "text/html", "The page");
    let asset = Description::new("consoleFile", "A file of the web console. Below /ui/s3/, the S3 gateway responds")
        .paths("{file}", &[("file", "The name of the file")])
        .response::<String>(200, ANY, "The file")
        .errors(&[NOT_FOUND]);
    let returned = page.variant("AfterSignIn").paths("{issuer}", &[("issuer", "A provider's URL without its scheme")]);
    let root = Description::new("root", "The way to the web console").status(307, "See /ui");
    Routes::new("node")
        .add(Method::GET, "/", || async { Redirect::temporary("/ui") }, root)
        .add(Method::GET, "/ui", start_page, page.clone())
        .add(Method::GET, "/ui/", start_page, page.variant("Directory"))
        .add(Method::GET, "/ui/from/{*issuer}", start_page, returned)
        .add(Method::GET, "/ui/sign-in", sign_in_options, options)
        .add(Method::GET, "/ui/sign-in/{provider}", sign_in_page, provider)
        .add(Method::GET, "/ui/{file}", file, asset)
}

async fn start_page(headers: HeaderMap) -> Response {
    file(Path(PAGE.to_owned()), headers).await
}

async fn file(Path(name): Path<String>, headers: HeaderMap) -> Response {
    let encodings = headers.get(header::ACCEPT_ENCODING).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let takes_gzip = encodings.split(',').any(|encoding| encoding.trim() == "gzip");
    response_of(FILES.get().copied().unwrap_or_default(), &name, takes_gzip)
        .unwrap_or_else(|| refuse(StatusCode::NOT_FOUND, "the console has no such file; its start page is /ui"))
}

fn response_of(files: ConsoleFiles, name: &str, takes_gzip: bool) -> Option<Response> {
    let content_of = |name: &str| files.iter().find(|(known, _)| *known == name).map(|(_, content)| *content);
    let (_, media_type) = MEDIA_TYPES.into_iter().find(|(ending, _)| name.ends_with(ending))?;
    let plain = content_of(name).or((name == PAGE).then_some(WITHOUT_FILES.as_bytes()))?;
    let compressed = content_of(&format!("{name}.gz")).filter(|_| takes_gzip);
    let headers = [
        (header::CONTENT_TYPE, media_type),
        (header::VARY, "accept-encoding"),
        // Make browsers revalidate the pages, so that they match the node's API after an upgrade.
        (header::CACHE_CONTROL, "no-cache"),
        (header::CONTENT_SECURITY_POLICY, PAGE_POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        (HeaderName::from_static("cross-origin-opener-policy"), "same-origin"),
    ];
    let encoding = compressed.map(|_| [(header::CONTENT_ENCODING, "gzip")]);
    Some((headers, encoding, compressed.unwrap_or(plain)).into_response())
}

pub(crate) async fn respond_to_s3(s3: &S3Handler, request: Request<RequestBody>, peer: Peer) -> Response {
    match s3(request, peer).await {
        Some(response) => response.map(Body::new),
        None => refuse(StatusCode::SERVICE_UNAVAILABLE, "the node is starting; retry in a few seconds"),
    }
}

/// Removes `S3_PREFIX` from a URI, which gives the URI for the S3 gateway. Returns `None` if the prefix is missing.
pub(crate) fn uri_for_s3(uri: &Uri) -> Option<Uri> {
    let rest = uri.path_and_query()?.as_str().strip_prefix(S3_PREFIX).filter(|rest| rest.starts_with('/'))?;
    let mut parts = uri.clone().into_parts();
    parts.path_and_query = Some(rest.parse().ok()?);
    Uri::from_parts(parts).ok()
}

/// If the media type of a response can run scripts, puts the response into a sandbox that has a separate origin. The
/// console keeps credentials in the browser's memory. Without the sandbox, a stored object such as an HTML file could
/// use these credentials.
pub(crate) fn isolate(response: &mut Response) {
    let media_type = response.headers().get(header::CONTENT_TYPE).map_or(&b""[..], HeaderValue::as_bytes);
    let is_passive = PASSIVE_TYPES.iter().any(|passive| {
        media_type.get(..passive.len()).is_some_and(|start| start.eq_ignore_ascii_case(passive.as_bytes()))
    });
    let is_drawing = || media_type.get(..9).is_some_and(|start| start.eq_ignore_ascii_case(b"image/svg"));
    // Browsers use the last type of a list, such as `text/plain, text/html`.
    let is_list = media_type.contains(&b',');
    if (is_passive && !is_drawing() && !is_list) || !response.status().is_success() {
        return;
    }
    let headers = response.headers_mut();
    headers.entry(header::CONTENT_SECURITY_POLICY).or_insert(HeaderValue::from_static(DOCUMENT_POLICY));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_compressed_if_the_browser_takes_that_and_a_program_without_files_says_so() {
        let files: ConsoleFiles = &[("app.js", b"plain"), ("app.js.gz", b"gz")];
        let length = |response: Response| axum::body::HttpBody::size_hint(response.body()).exact();
        let is_compressed = |response: &Response| response.headers().contains_key(header::CONTENT_ENCODING);
        let [plain, compressed] = [false, true].map(|takes_gzip| response_of(files, "app.js", takes_gzip).unwrap());
        assert!(is_compressed(&compressed) && !is_compressed(&plain));
        assert_eq!([plain, compressed].map(length), [Some(5), Some(2)]);
        assert_eq!(length(response_of(&[], PAGE, true).unwrap()), Some(WITHOUT_FILES.len() as u64));
        assert!(response_of(&[], "app.js", true).is_none());
    }

    #[test]
    fn the_unsigned_prefix_is_removed_from_s3_requests() {
        let rewritten = |uri: &str| uri_for_s3(&uri.parse().unwrap()).map(|uri| uri.to_string());
        assert_eq!(
            rewritten("/ui/s3/photos/a%20b?versions&prefix=x%2F").unwrap(),
            "/photos/a%20b?versions&prefix=x%2F"
        );
        assert_eq!(rewritten("/ui/s3/").unwrap(), "/");
        assert_eq!(rewritten("https://store:9001/ui/s3/b/ui/s3/k").unwrap(), "https://store:9001/b/ui/s3/k");
        for other in ["/ui/s3", "/ui/s3x/a", "/ui/app.js", "/buckets/ui/s3/a", "/"] {
            assert_eq!(rewritten(other), None, "{other}");
        }
    }

    #[test]
    fn stored_documents_with_scripts_get_an_origin_of_their_own() {
        let policy = |media_type: Option<&str>| {
            let mut response = Response::new(Body::empty());
            if let Some(media_type) = media_type {
                response.headers_mut().insert(header::CONTENT_TYPE, media_type.parse().unwrap());
            }
            isolate(&mut response);
            response.headers().get(header::CONTENT_SECURITY_POLICY).map(|value| value.to_str().unwrap().to_owned())
        };
        for active in [None, Some("text/html"), Some("Image/SVG+xml"), Some("application/xhtml+xml"), Some("text/xml")]
        {
            let policy = policy(active).unwrap();
            assert!(policy.starts_with("sandbox") && !policy.contains("allow-same-origin"), "{active:?}: {policy}");
        }
        assert!(policy(Some("text/plain, text/html")).is_some());
        for passive in ["image/jpeg", "application/octet-stream", "text/plain; charset=utf-8", "Video/mp4"] {
            assert_eq!(policy(Some(passive)), None, "{passive}");
        }
        let mut page = response_of(&[], PAGE, false).unwrap();
        isolate(&mut page);
        assert_eq!(page.headers()[header::CONTENT_SECURITY_POLICY], PAGE_POLICY);
    }
}
