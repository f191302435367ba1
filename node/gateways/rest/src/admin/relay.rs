//! Runs a call in any datacenter, or on any node of this one (docs/design/console.md).
//!
//! Invariants: only handlers for administrators send these calls, and they record a change in the audit trail of their
//! own node.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::Json;
use axum::http::StatusCode;
use futures::future::join_all;
use meridian_admin_api::{DrainRequest, MuteRequest, RemoveRequest, RepairRequest, ReviewRequest, TrafficRange};
use meridian_replication::Sibling;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::AdminState;
use super::handlers::{Refusal, Reply};

/// How long a datacenter may take for a report, for a change, and how long a node may take for its part of a report.
const REPORT_DEADLINE: Duration = Duration::from_secs(8);
const CHANGE_DEADLINE: Duration = Duration::from_secs(25);
const NODE_DEADLINE: Duration = Duration::from_secs(3);
/// Each status waits for this call. It covers the search for the leader of a group.
const HEALTH_DEADLINE: Duration = Duration::from_secs(5);

/// It is sent as JSON (docs/formats/wire.md).
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Relayed {
    Summary,
    Nodes,
    Node(String),
    CanStop(String),
    Protection,
    Health,
    Jobs,
    Traffic(TrafficRange),
    /// This call and the next are about the called node alone.
    OwnTraffic(TrafficRange),
    OwnWorkers,
    Drain(DrainRequest),
    Remove(RemoveRequest),
    PauseRepair(RepairRequest),
    Mute(MuteRequest),
    CancelJob(String, String),
    ReviewConflicts(ReviewRequest),
}

/// The response, or the status and the text of a refusal.
pub(super) type Outcome<T> = Result<T, (u16, String)>;

impl Relayed {
    fn deadline(&self) -> Duration {
        match self {
            Self::Health => HEALTH_DEADLINE,
            Self::CanStop(_) => REPORT_DEADLINE,
            Self::OwnTraffic(_) | Self::OwnWorkers => NODE_DEADLINE,
            Self::Summary | Self::Nodes | Self::Node(_) | Self::Protection | Self::Jobs | Self::Traffic(_) => {
                REPORT_DEADLINE
            }
            Self::Drain(_)
            | Self::Remove(_)
            | Self::PauseRepair(_)
            | Self::Mute(_)
            | Self::CancelJob(..)
            | Self::ReviewConflicts(_) => CHANGE_DEADLINE,
        }
    }

    fn text(&self) -> String {
        serde_json::to_string(self).expect("a call is JSON")
    }

    /// Runs the call in the datacenter with this name, which may be this one.
    pub(super) async fn in_datacenter<T: DeserializeOwned>(self, state: &AdminState, name: &str) -> Reply<T> {
        if name == state.datacenter() {
            return parsed(&(state.run_relayed)(self, state.clone()).await);
        }
        let outcome = state.replication.relay.call_datacenter(name, self.text(), self.deadline()).await;
        let outcome =
            outcome.ok_or_else(|| Refusal::not_found(format!("no datacenter {name}; see `meridian dc list`")));
        parsed(&outcome?.map_err(Refusal::unavailable)?)
    }

    /// Runs a call that is never refused in another datacenter. `None` if its release does not know the call, or if it
    /// has just left the cluster.
    pub(super) async fn if_understood<T: DeserializeOwned>(
        self,
        state: &AdminState,
        name: &str,
    ) -> Result<Option<T>, Refusal> {
        let outcome = state.replication.relay.call_datacenter(name, self.text(), self.deadline()).await;
        let text = outcome.transpose().map_err(Refusal::unavailable)?;
        Ok(text.and_then(|text| parsed(&text).ok()).map(|Json(response)| response))
    }

    /// The responses of all datacenters by name, and the reasons of those that have given none.
    pub(super) async fn everywhere<T: DeserializeOwned>(
        self,
        state: &AdminState,
    ) -> (BTreeMap<String, T>, BTreeMap<String, String>) {
        let names = state.replication.relay.other_datacenters().into_iter().chain([state.datacenter().to_owned()]);
        let calls = names.map(|name| async { (self.clone().in_datacenter(state, &name).await, name) });
        let (mut responses, mut silent) = (BTreeMap::new(), BTreeMap::new());
        for (reply, name) in join_all(calls).await {
            match reply {
                Ok(Json(response)) => _ = responses.insert(name, response),
                Err(refusal) => _ = silent.insert(name, refusal.message),
            }
        }
        (responses, silent)
    }

    pub(super) async fn on_sibling<T: DeserializeOwned>(&self, state: &AdminState, sibling: &Sibling) -> Reply<T> {
        let outcome = state.replication.relay.call_sibling(sibling, self.text(), self.deadline()).await;
        parsed(&outcome.map_err(Refusal::unavailable)?)
    }
}

fn parsed<T: DeserializeOwned>(text: &str) -> Reply<T> {
    let outcome: Outcome<T> = serde_json::from_str(text)
        .map_err(|error| Refusal::unavailable(format!("the response can't be read ({error}); finish the upgrade")))?;
    outcome.map(Json).map_err(|(status, message)| {
        Refusal::new(StatusCode::from_u16(status).unwrap_or(StatusCode::SERVICE_UNAVAILABLE), message)
    })
}
