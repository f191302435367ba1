//! Assignment of fids (blob ids), lookup of volumes, and creation of volumes in advance.
//!
//! Invariants: a node assigns fids only in volumes of which it is the primary; if the requested replica code or
//! location is not available, the request is refused with the reason. It is never served with another code or location.

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, StatusCode, Uri, header};
use axum::response::Response;
use futures::future::OptionFuture;
use http_body_util::{BodyExt, Limited};
use meridian_blobs::{BlobError, BlobNode};
use meridian_types::{Fid, NodeId, ReplicaCode, VolumeId};
use serde::{Deserialize, Serialize};
use serde_json::json;
use utoipa::ToSchema;

use super::BlobState;
use super::responses::{arguments, indentable, json_response, refuse, refuse_blob, refuse_unknown};
use super::understood::{ASSIGN, GROW};
use super::write::ttl_ms;
use crate::openapi::{BAD_REQUEST, Description, JSON, NOT_FOUND, UNAVAILABLE};

/// Maximum size of a form with arguments, in bytes.
const FORM_SIZE_MAX: usize = 8 << 10;
/// The argument that marks a redirected request, so that the request is not redirected a second time.
const SENT_ON: &str = "sentOn";

/// The arguments of a request, from its query string and its form.
struct Arguments(Vec<(String, String)>);

impl Arguments {
    async fn take(parts: &Parts, body: Body) -> Result<Self, Box<Response>> {
        let refused = |status, reason: &str| Err(Box::new(refuse(&parts.uri, status, reason)));
        let mut pairs = arguments(&parts.uri);
        if parts.method == Method::POST {
            let Ok(form) = Limited::new(body, FORM_SIZE_MAX).collect().await else {
                return refused(StatusCode::PAYLOAD_TOO_LARGE, "form arguments are limited to 8 KiB");
            };
            let form = form.to_bytes();
            let content_type = parts.headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
            let is_form = content_type.is_none_or(|value| value.starts_with("application/x-www-form-urlencoded"));
            if !form.is_empty() && !is_form {
                let reason = "arguments come in the query or as application/x-www-form-urlencoded";
                return refused(StatusCode::UNSUPPORTED_MEDIA_TYPE, reason);
            }
            pairs.extend(form_urlencoded::parse(&form).into_owned());
        }
        Ok(Self(pairs))
    }

    /// The last value of an argument. An empty value counts as missing.
    fn text(&self, name: &str) -> Option<&str> {
        let found = self.0.iter().rev().find(|(found, _)| found == name);
        found.map(|(_, value)| value.as_str()).filter(|value| !value.is_empty())
    }

    fn parsed<T: std::str::FromStr>(&self, name: &'static str, expected: &str) -> Result<Option<T>, BlobError> {
        let reason = || format!("{expected} is expected");
        let parsed = self.text(name).map(str::parse).transpose();
        parsed.map_err(|_| BlobError::InvalidArgument { argument: name, reason: reason() })
    }
}

/// Assigned fids.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Assigned {
    /// The first fid. The others are `FID_1`, `FID_2` and so on.
    pub fid: String,
    /// The address of the node that stores the blobs.
    pub url: String,
    pub public_url: String,
    pub count: u64,
    /// The token with which the blobs may be written and deleted.
    pub auth: String,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct Locations {
    locations: Vec<Location>,
    volume_id: String,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct Location {
    public_url: String,
    url: String,
}

#[derive(Serialize, ToSchema)]
struct Grown {
    /// How many volumes accept appends.
    count: usize,
}

/// Describes the errors of `Arguments`.
fn with_arguments(id: &str, summary: &str) -> Description {
    let errors = [BAD_REQUEST, (413, "The form is too large"), (415, "The form is of another type")];
    indentable(Description::new(id, summary)).errors(&errors)
}

pub(super) fn assign_description() -> Description {
    with_arguments("assign", "Assign fids")
        .authorized()
        .query::<u64>("count", "How many fids in a row, at most 32768")
        .query::<String>("replication", "A replica code such as 110")
        .query::<String>("ttl", "How long the blobs live, such as 3m, 4h, 5d, 6w, 7M, 8y")
        .query::<String>("dataCenter", "The name of this datacenter")
        .query::<String>("rack", "A rack of this datacenter")
        .query::<String>("dataNode", "A node of this datacenter: its name, id or address")
        .response::<Assigned>(200, JSON, "The fids")
        .errors(&[(307, "Call another node"), (406, "The code or the place is not available"), UNAVAILABLE])
}

pub(super) fn lookup_description() -> Description {
    with_arguments("lookup", "Find a volume")
        .query::<String>("volumeId", "A volume")
        .query::<String>("fileId", "A fid")
        .response::<Locations>(200, JSON, "The nodes of this datacenter that store it")
        .errors(&[NOT_FOUND, UNAVAILABLE])
}

pub(super) fn grow_description() -> Description {
    with_arguments("grow", "Prepare a volume with a replica code on this node")
        .authorized()
        .query::<String>("replication", "A replica code such as 110")
        .query::<u32>("count", "At least one volume is prepared")
        .response::<Grown>(200, JSON, "Success")
        .errors(&[(406, "What is missing for the code"), UNAVAILABLE])
}

pub(crate) async fn assign(State(state): State<BlobState>, request: Request) -> Response {
    let (parts, body) = request.into_parts();
    if let Err(error) = state.may_assign(&parts).await {
        return error.response(&parts.uri);
    }
    let arguments = match Arguments::take(&parts, body).await {
        Ok(arguments) => arguments,
        Err(refusal) => return *refusal,
    };
    if let Err(unknown) = ASSIGN.check(&arguments.0, &parts.headers) {
        return refuse_unknown(&parts.uri, &unknown);
    }
    match assigned(&state, &arguments, &parts.uri).await {
        Ok(response) => response,
        Err(error) => refuse_blob(&parts.uri, &error),
    }
}

async fn assigned(state: &BlobState, arguments: &Arguments, uri: &Uri) -> Result<Response, BlobError> {
    let code: Option<ReplicaCode> = arguments.parsed("replication", "a code such as 000 or 110")?;
    let count = arguments.parsed("count", "a number")?.unwrap_or(1);
    let ttl_ms = arguments.text("ttl").map(ttl_ms).transpose();
    let ttl_ms = ttl_ms.map_err(|reason| BlobError::InvalidArgument { argument: "ttl", reason })?;
    let own = state.blobs.node_id();
    let node = chosen_node(state, arguments, own)?;
    if node.id != own {
        if arguments.text(SENT_ON).is_some() {
            return Err(BlobError::Elsewhere(format!("send the request to node {}", node.name)));
        }
        return Ok(sent_on(state.scheme, uri, &node, arguments));
    }
    let grant = state.blobs.assign_blobs(count, code, ttl_ms).await?;
    let response = Assigned {
        fid: grant.first.to_string(),
        public_url: state.public_address(&node),
        url: node.rest,
        count: grant.count,
        auth: grant.token,
    };
    Ok(json_response(uri, StatusCode::OK, &response))
}

/// Chooses the node that assigns the fid. This node is preferred if it matches the requested rack and node.
fn chosen_node(state: &BlobState, arguments: &Arguments, own: NodeId) -> Result<BlobNode, BlobError> {
    let (_, region) = state.blobs.placement_defaults();
    if let Some(datacenter) = arguments.text("dataCenter").filter(|name| *name != region.as_str()) {
        let text = format!("this is a node of datacenter {region}: send the request to a node of {datacenter}");
        return Err(BlobError::Impossible(text));
    }
    let (rack, name) = (arguments.text("rack"), arguments.text("dataNode"));
    let mut nodes = state.blobs.blob_nodes();
    nodes.retain(|node| {
        rack.is_none_or(|rack| node.rack == rack)
            && name.is_none_or(|name| node.name == name || node.rest == name || node.id.0.to_string() == name)
    });
    if nodes.is_empty() {
        let requested = [("rack", rack), ("node", name)];
        let requested: Vec<_> =
            requested.iter().filter_map(|(what, name)| Some(format!("{what} {}", (*name)?))).collect();
        return Err(BlobError::Impossible(format!("datacenter {region} has no {}", requested.join(" with "))));
    }
    let wanted = nodes.iter().position(|node| node.id == own).or_else(|| nodes.iter().position(|node| node.live));
    let names = || nodes.iter().map(|node| node.name.clone()).collect::<Vec<_>>().join(", ");
    let wanted = wanted.ok_or_else(|| BlobError::Unavailable(format!("not live: {}", names())))?;
    Ok(nodes.swap_remove(wanted))
}

/// Redirects the request to another node, because this node does not match the requested rack or node.
fn sent_on(scheme: &str, uri: &Uri, node: &BlobNode, arguments: &Arguments) -> Response {
    let mut query = form_urlencoded::Serializer::new(String::new());
    query.extend_pairs(&arguments.0).append_pair(SENT_ON, "y");
    let location = format!("{scheme}://{}{}?{}", node.rest, uri.path(), query.finish());
    let mut response = refuse(uri, StatusCode::TEMPORARY_REDIRECT, &format!("send the request to node {}", node.name));
    if let Ok(location) = HeaderValue::try_from(location) {
        response.headers_mut().insert(header::LOCATION, location);
    }
    response
}

pub(crate) async fn lookup(State(state): State<BlobState>, request: Request) -> Response {
    let (parts, body) = request.into_parts();
    let arguments = match Arguments::take(&parts, body).await {
        Ok(arguments) => arguments,
        Err(refusal) => return *refusal,
    };
    let volume_text = arguments.text("volumeId").or(arguments.text("fileId")).unwrap_or_default();
    let volume = volume_text.split([',', '/']).next().unwrap_or_default();
    let is_named = arguments.text("volumeId").is_some() || volume_text.parse::<Fid>().is_ok();
    let known = volume.parse().ok().filter(|_| is_named).and_then(|raw| VolumeId::from_raw(raw).ok());
    let nodes = OptionFuture::from(known.map(|known| state.blobs.volume_nodes(known))).await;
    match nodes {
        None => {
            let response =
                json!({ "volumeId": volume_text, "error": "name a volumeId, or a fileId such as 3,01637037d6" });
            json_response(&parts.uri, StatusCode::BAD_REQUEST, &response)
        }
        Some(Err(error @ BlobError::Unavailable(_))) => refuse_blob(&parts.uri, &error),
        Some(Err(_)) => {
            let response = json!({ "volumeId": volume, "error": format!("volume {volume} is not known here") });
            json_response(&parts.uri, StatusCode::NOT_FOUND, &response)
        }
        Some(Ok(holders)) => {
            let nodes = state.blobs.blob_nodes();
            let held = nodes.iter().filter(|node| holders.contains(&node.id));
            let locations =
                held.map(|node| Location { public_url: state.public_address(node), url: node.rest.clone() }).collect();
            json_response(&parts.uri, StatusCode::OK, &Locations { locations, volume_id: volume.to_owned() })
        }
    }
}

pub(crate) async fn grow(State(state): State<BlobState>, request: Request) -> Response {
    let (parts, body) = request.into_parts();
    if let Err(error) = state.may_assign(&parts).await {
        return error.response(&parts.uri);
    }
    let arguments = match Arguments::take(&parts, body).await {
        Ok(arguments) => arguments,
        Err(refusal) => return *refusal,
    };
    if let Err(unknown) = GROW.check(&arguments.0, &parts.headers) {
        return refuse_unknown(&parts.uri, &unknown);
    }
    let grown = async {
        let code = arguments.parsed("replication", "a code such as 000 or 110")?;
        let _: Option<u32> = arguments.parsed("count", "a number")?;
        state.blobs.grow_volumes(code).await
    };
    match grown.await {
        Ok(count) => json_response(&parts.uri, StatusCode::OK, &Grown { count }),
        Err(error) => refuse_blob(&parts.uri, &error),
    }
}
