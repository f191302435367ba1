//! The calls about virtual disks, as a host makes them. Each `disk` parameter is a name or an id.
//!
//! Each of them may be repeated, so it is repeated for a limited time while the nodes are unavailable.

use std::time::Duration;

use http::StatusCode;
use meridian_admin_api::{
    AdminApi, AdminError, AdminRequest, AttachVdisk, Attachment, Pending, RestoreVdisk, Vdisk, VdiskQuery, VdiskState,
    calls,
};
use meridian_admin_client::{AdminClient, Retry};
use meridian_s3_client::Api;
use tokio::time::{Instant, sleep};

const TIMEOUT: Duration = Duration::from_secs(30);
const REPEAT_AFTER: Duration = Duration::from_millis(200);

/// Cheap to clone.
#[derive(Clone)]
pub struct Admin {
    client: AdminClient,
    timeout: Duration,
}

impl Admin {
    /// A client that repeats each call for up to 30 seconds.
    pub fn new(api: Api) -> Self {
        Self { client: AdminClient::new(api), timeout: TIMEOUT }.with_timeout(TIMEOUT)
    }

    /// Sets how long a call is repeated. With zero, it is sent once.
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { client: self.client.with_retry(Retry::For(timeout)), timeout }
    }

    pub async fn show(&self, disk: &str) -> Result<Vdisk, AdminError> {
        self.show_vdisk(disk, &VdiskQuery::default()).await
    }

    /// Returns when the disk is gone. The time grows with the number of its objects.
    pub async fn delete(&self, disk: &str) -> Result<(), AdminError> {
        let mut has_begun = false;
        loop {
            match self.send(calls::delete_vdisk().request(&[disk])).await {
                Ok(response) if response.status() == StatusCode::ACCEPTED => has_begun = true,
                Err(error) if has_begun && error.status == Some(StatusCode::NOT_FOUND) => return Ok(()),
                outcome => return outcome.map(drop),
            }
            sleep(REPEAT_AFTER).await;
        }
    }

    pub async fn attach(&self, disk: &str, request: &AttachVdisk) -> Result<Attachment, AdminError> {
        let with = |if_generation| AttachVdisk { if_generation, ..request.clone() };
        self.begin_generation(disk, request.if_generation, |once, seen| once.attach_vdisk(disk, &with(seen))).await
    }

    /// Returns when the disk is restored. The time grows with the number of its objects.
    pub async fn restore(&self, disk: &str, snapshot: &str) -> Result<Vdisk, AdminError> {
        self.restore_with(disk, snapshot, false).await
    }

    /// Like `restore`. With `no_snapshot`, the present is not kept for an undo.
    pub async fn restore_with(&self, disk: &str, snapshot: &str, no_snapshot: bool) -> Result<Vdisk, AdminError> {
        let with = |if_generation| RestoreVdisk { snapshot: snapshot.to_owned(), no_snapshot, if_generation };
        let mut before = Some(self.show(disk).await?);
        loop {
            let first = before.take();
            let seen = first.as_ref().map(|it| it.generation);
            match self.begin_generation(disk, seen, |once, seen| once.restore_vdisk(disk, &with(seen))).await {
                // The first response may report how an earlier attempt has failed. The node has then begun a new one.
                Err(error) if !error.is_transient() && first.is_some_and(|it| it.state == VdiskState::Restoring) => {}
                Ok(restored) if restored.state == VdiskState::Restoring => {}
                ended => return ended,
            }
            sleep(REPEAT_AFTER).await;
        }
    }

    /// Each attempt names the generation that it has seen, so that it does nothing if it arrives after a later one.
    async fn begin_generation<T>(
        &self,
        disk: &str,
        mut seen: Option<u64>,
        attempt: impl Fn(&AdminClient, Option<u64>) -> Pending<'_, T>,
    ) -> Result<T, AdminError> {
        let (once, began) = (self.client.clone().with_retry(Retry::Never), Instant::now());
        loop {
            if seen.is_none() {
                seen = Some(self.show(disk).await?.generation);
            }
            match attempt(&once, seen.take()).await {
                Err(error) if error.is_transient() && began.elapsed() < self.timeout => {}
                outcome => return outcome,
            }
            sleep(REPEAT_AFTER).await;
        }
    }
}

impl AdminApi for Admin {
    fn send(&self, request: AdminRequest) -> Pending<'_, http::Response<bytes::Bytes>> {
        self.client.send(request)
    }
}
