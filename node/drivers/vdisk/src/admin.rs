//! The client of the admin API for virtual disks. Each `disk` parameter is a name or an id.
//!
//! Every route may be repeated, so a call is repeated for a limited time while the nodes are unavailable.

use std::time::Duration;

use bytes::Bytes;
use http::{Method, Response, StatusCode};
use meridian_admin_api::{
    AttachVdisk, Attachment, CloneVdisk, DetachVdisk, FailedOver, NewVdisk, Vdisk, VdiskSnapshot, VdiskState,
};
use meridian_s3_client::Api;
use meridian_sigv4::percent_encoded;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

const DISKS: &str = "/admin/v1/vdisks";
const IF_GENERATION: &str = "if_generation";
const READ_DEADLINE: Duration = Duration::from_secs(10);
const CHANGE_DEADLINE: Duration = Duration::from_secs(25);
const TIMEOUT: Duration = Duration::from_secs(30);
const REPEAT_AFTER: Duration = Duration::from_millis(200);

/// Cheap to clone.
#[derive(Clone)]
pub struct Admin {
    api: Api,
    timeout: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct AdminError {
    /// `None` if there was no usable response. Then, and after 503, the call may have had its effect.
    pub status: Option<StatusCode>,
    pub message: String,
}

impl Admin {
    /// A client that repeats each call for up to 30 seconds.
    pub fn new(api: Api) -> Self {
        Self { api, timeout: TIMEOUT }
    }

    /// Sets how long a call is repeated. With zero, it is sent once.
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    pub async fn list(&self) -> Result<Vec<Vdisk>, AdminError> {
        self.get(DISKS).await
    }

    pub async fn create(&self, request: &NewVdisk) -> Result<Vdisk, AdminError> {
        self.post(DISKS, request).await
    }

    pub async fn show(&self, disk: &str) -> Result<Vdisk, AdminError> {
        self.get(&path(disk, "")).await
    }

    /// Like `show`, for a caller that polls. The recovery points are not checked against the files.
    pub async fn show_quickly(&self, disk: &str) -> Result<Vdisk, AdminError> {
        self.get(&path(disk, "?quick=true")).await
    }

    /// Returns when the disk is gone. The time grows with the number of its objects.
    pub async fn delete(&self, disk: &str) -> Result<(), AdminError> {
        let mut has_begun = false;
        loop {
            match self.call(Method::DELETE, &path(disk, ""), Bytes::new()).await {
                Ok(response) if response.status() == StatusCode::ACCEPTED => has_begun = true,
                Err(error) if has_begun && error.status == Some(StatusCode::NOT_FOUND) => return Ok(()),
                outcome => return outcome.map(drop),
            }
            sleep(REPEAT_AFTER).await;
        }
    }

    pub async fn attach(&self, disk: &str, request: &AttachVdisk) -> Result<Attachment, AdminError> {
        self.begin_generation(disk, "/attach", json!(request)).await
    }

    pub async fn detach(&self, disk: &str, request: &DetachVdisk) -> Result<Vdisk, AdminError> {
        self.post(&path(disk, "/detach"), request).await
    }

    /// Grows the disk to `size` bytes.
    pub async fn resize(&self, disk: &str, size: u64) -> Result<Vdisk, AdminError> {
        self.post(&path(disk, "/resize"), &json!({ "size": size })).await
    }

    pub async fn clone_disk(&self, disk: &str, request: &CloneVdisk) -> Result<Vdisk, AdminError> {
        self.post(&path(disk, "/clone"), request).await
    }

    /// Returns when the disk is restored. The time grows with the number of its objects.
    pub async fn restore(&self, disk: &str, snapshot: &str) -> Result<Vdisk, AdminError> {
        loop {
            let restored: Vdisk = self.begin_generation(disk, "/restore", json!({ "snapshot": snapshot })).await?;
            if restored.state != VdiskState::Restoring {
                return Ok(restored);
            }
            sleep(REPEAT_AFTER).await;
        }
    }

    /// Creates the disk `name` from what the called datacenter has of `disk`.
    pub async fn failover(&self, disk: &str, name: &str) -> Result<FailedOver, AdminError> {
        self.post(&path(disk, "/failover"), &json!({ "name": name })).await
    }

    /// Transfers the disk. It does not wait until `datacenter` has everything.
    pub async fn move_to(&self, disk: &str, datacenter: &str) -> Result<Vdisk, AdminError> {
        self.post(&path(disk, "/move"), &json!({ "datacenter": datacenter })).await
    }

    pub async fn snapshots(&self, disk: &str) -> Result<Vec<VdiskSnapshot>, AdminError> {
        self.get(&path(disk, "/snapshots")).await
    }

    /// Includes the snapshots of deleted disks.
    pub async fn all_snapshots(&self) -> Result<Vec<VdiskSnapshot>, AdminError> {
        self.get("/admin/v1/vdisk-snapshots").await
    }

    /// Fails with 409 if the name exists, even if an earlier attempt of this call has created it.
    pub async fn create_snapshot(&self, disk: &str, name: &str) -> Result<VdiskSnapshot, AdminError> {
        self.post(&path(disk, "/snapshots"), &json!({ "name": name })).await
    }

    pub async fn delete_snapshot(&self, disk: &str, name: &str) -> Result<(), AdminError> {
        let path = path(disk, &format!("/snapshots/{}", percent_encoded(name.as_bytes(), false)));
        self.call(Method::DELETE, &path, Bytes::new()).await.map(drop)
    }

    /// Each attempt names the generation that it has seen, so that it does nothing if it arrives after a later one.
    async fn begin_generation<T: DeserializeOwned>(
        &self,
        disk: &str,
        rest: &str,
        mut body: Value,
    ) -> Result<T, AdminError> {
        let (once, path, began) = (self.clone().with_timeout(Duration::ZERO), path(disk, rest), Instant::now());
        loop {
            if body[IF_GENERATION].is_null() {
                let seen = self.show(disk).await?.generation;
                body[IF_GENERATION] = Value::from(seen);
            }
            match once.call(Method::POST, &path, Bytes::from(body.to_string())).await {
                Err(error) if error.is_transient() && began.elapsed() < self.timeout => {}
                outcome => return decode(&outcome?),
            }
            body[IF_GENERATION] = Value::Null;
            sleep(REPEAT_AFTER).await;
        }
    }

    async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, AdminError> {
        decode(&self.call(Method::GET, path, Bytes::new()).await?)
    }

    async fn post<T: DeserializeOwned>(&self, path: &str, body: &(impl Serialize + Sync)) -> Result<T, AdminError> {
        let body = serde_json::to_vec(body).expect("a request has only strings as keys");
        decode(&self.call(Method::POST, path, body.into()).await?)
    }

    async fn call(&self, method: Method, path: &str, body: Bytes) -> Result<Response<Bytes>, AdminError> {
        let deadline = if method == Method::GET { READ_DEADLINE } else { CHANGE_DEADLINE };
        let began = Instant::now();
        loop {
            let error = match self.api.call(method.clone(), path, body.clone(), deadline).await {
                Ok(response) if response.status().is_success() => return Ok(response),
                Ok(response) => refusal(&response),
                Err(error) => AdminError { status: None, message: format!("no node responds: {error}") },
            };
            if !error.is_transient() || began.elapsed() >= self.timeout {
                return Err(error);
            }
            sleep(REPEAT_AFTER).await;
        }
    }
}

impl AdminError {
    /// Whether the same call may succeed later.
    pub fn is_transient(&self) -> bool {
        matches!(self.status, None | Some(StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS))
    }
}

fn path(disk: &str, rest: &str) -> String {
    format!("{DISKS}/{}{rest}", percent_encoded(disk.as_bytes(), false))
}

fn decode<T: DeserializeOwned>(response: &Response<Bytes>) -> Result<T, AdminError> {
    serde_json::from_slice(response.body())
        .map_err(|error| AdminError { status: None, message: format!("the response is not valid: {error}") })
}

/// The status of a response that is not from the admin API is dropped: a proxy's 404 does not mean that a disk is gone.
fn refusal(response: &Response<Bytes>) -> AdminError {
    let (status, body) = (response.status(), serde_json::from_slice::<Value>(response.body()).unwrap_or_default());
    match body["error"].as_str() {
        Some(message) => AdminError { status: Some(status), message: message.to_owned() },
        None => AdminError {
            status: Some(status).filter(|status| *status != StatusCode::NOT_FOUND),
            message: format!("the endpoint responded {status}; is it the REST port of a node?"),
        },
    }
}
