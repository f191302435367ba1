//! Runs the calls of `relay` on the node that they have reached.
//!
//! Invariant: a change runs the handler of the local route, so it is checked in the same way.

use std::sync::Arc;

use axum::Json;
use axum::extract::Path;
use futures::future::{BoxFuture, FutureExt};
use meridian_replication::AdminHandler;
use serde::Serialize;

use super::handlers::{Refusal, Reply, Sent};
use super::relay::{Outcome, Relayed};
use super::{AdminState, jobs, nodes, overview, protection, replication, status, traffic, volumes};

/// Runs the call here, and returns its `Outcome`.
pub(crate) fn run(call: Relayed, state: AdminState) -> BoxFuture<'static, String> {
    async move {
        match call {
            Relayed::Summary => written(Ok(Json(overview::summary(&state).await))),
            Relayed::Nodes => written(Ok(Json(overview::nodes(&state).await))),
            Relayed::Node(name) => written(overview::node(&state, &name).await),
            Relayed::CanStop(name) => written(nodes::stop_verdict(&state, &name).await),
            Relayed::Protection => written(protection::of_datacenter(&state).await),
            Relayed::Health => written(Ok(Json(status::of_site(&state).await))),
            Relayed::Jobs => written(jobs::of_datacenter(&state).await),
            Relayed::Traffic(range) => written(Ok(Json(traffic::of_datacenter(&state, range).await))),
            Relayed::OwnTraffic(range) => written(Ok(Json(state.traffic.report(range)))),
            Relayed::OwnWorkers => written(Ok(Json(state.view.workers()))),
            Relayed::Drain(request) => written(nodes::drain_node(state, Sent::given(request)).await),
            Relayed::Remove(request) => written(nodes::remove_node(state, Sent::given(request)).await),
            Relayed::PauseRepair(request) => written(volumes::pause_repair(state, Sent::given(request)).await),
            Relayed::Mute(request) => written(status::mute_check(state, Sent::given(request)).await),
            Relayed::CancelJob(kind, bucket) => written(jobs::cancel_job(state, Path((kind, bucket))).await),
            Relayed::ReviewConflicts(request) => written(replication::review_here(&state, &request).await),
        }
    }
    .boxed()
}

fn written<T: Serialize>(reply: Reply<T>) -> String {
    let outcome: Outcome<T> = reply.map(|Json(it)| it).map_err(|refusal| (refusal.status.as_u16(), refusal.message));
    serde_json::to_string(&outcome).expect("an outcome is JSON")
}

/// Serves the calls of other nodes, for as long as the result is kept.
pub(crate) fn serve(state: &AdminState) -> Arc<AdminHandler> {
    let own = state.clone();
    let handler: Arc<AdminHandler> = Arc::new(move |text| match serde_json::from_str::<Relayed>(&text) {
        Ok(call) => run(call, own.clone()),
        Err(error) => {
            let refusal = Refusal::unavailable(format!("the called node runs an older release ({error})"));
            std::future::ready(written::<()>(Err(refusal))).boxed()
        }
    });
    state.replication.relay.serve(&handler);
    handler
}
