//! How the commands that remove something say what that costs (`commands-ask-first`).

use std::time::Duration;

use meridian_admin_api::{AdminApi, AdminError, RemoveRequest, RemovedNode, loss_in_words};
use meridian_admin_client::AdminClient;

use crate::output::remark;

/// After this time, a command says what it waits for.
const QUIET_WAIT: Duration = Duration::from_secs(2);

/// The dry run of giving up a node. If the node has just stopped, the cluster responds only when it is sure of that.
pub(super) async fn foresee_loss(client: &AdminClient, request: RemoveRequest) -> Result<RemovedNode, AdminError> {
    let request = RemoveRequest { dry_run: true, ..request };
    let mut trial = client.remove_node(&request);
    if let Ok(foreseen) = tokio::time::timeout(QUIET_WAIT, &mut trial).await {
        return foreseen;
    }
    remark(format!("checking that {} is down, and what only it has", request.node));
    trial.await
}

/// The lines that follow the first one of a dry run. Each begins with a line break.
pub(super) fn cost(losses: &[String], no_longer_survives: &[String]) -> String {
    let lines = |heading: &str, items: &[String]| match items {
        [] => String::new(),
        _ => format!("\n{heading}\n  - {}", items.join("\n  - ")),
    };
    lines("This may lose:", losses) + &lines("The cluster will no longer survive:", no_longer_survives)
}

/// Names what an option has accepted. Call it before the request that gives it up.
pub(super) fn announce(losses: &[String]) {
    if !losses.is_empty() {
        remark(format!("warning: {}", loss_in_words(losses)));
    }
}
