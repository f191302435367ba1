//! `meridian node can-stop`.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use meridian_admin_api::StopVerdict;
use meridian_admin_client::stopping::{Question, stop_verdict};
use meridian_server::UsageError;
use meridian_server::setup::{ReadyFile, read_ready};
use tokio::time::Instant;

use crate::arguments::ConnectionArgs;
use crate::client::{find_ready, http_client, read_ca};
use crate::output::{remark, show};

const POLL: Duration = Duration::from_secs(1);

pub async fn can_stop(connection: &ConnectionArgs, node: Option<&str>, wait: Duration) -> Result<ExitCode> {
    let (questions, ready) = match &connection.endpoint {
        Some(endpoint) => {
            let question = Question { endpoint: endpoint.clone(), node: node.map(str::to_owned) };
            (vec![question], connection.ready_file.as_deref().map(read_ready).transpose()?)
        }
        None => {
            let ready = find_ready(connection.ready_file.as_deref())?;
            (questions_about(&ready, node)?, Some(ready))
        }
    };
    let ca_pem = connection.ca_file.as_deref().map(read_ca).transpose()?.or(ready.and_then(|ready| ready.ca_pem));
    let http = http_client(&questions[0].endpoint, ca_pem.as_deref())?;
    let began = Instant::now();
    let mut printed = String::new();
    loop {
        let outcome = stop_verdict(&http, &questions).await;
        if outcome.as_ref().is_ok_and(|verdict| verdict.can_stop) || began.elapsed() >= wait {
            let verdict = outcome?;
            show(connection, &verdict, || in_words(&verdict))?;
            return Ok(ExitCode::from(u8::from(!verdict.can_stop)));
        }
        let awaited = outcome.map_or_else(|error| error.to_string(), |verdict| verdict.waits_for.join("; "));
        if awaited != printed {
            remark(format!("waiting: {awaited}"));
            printed = awaited;
        }
        tokio::time::sleep(POLL).await;
    }
}

/// The node itself is asked first, and then the others of its datacenter. The result is never empty.
fn questions_about(ready: &ReadyFile, node: Option<&str>) -> Result<Vec<Question>, UsageError> {
    let all: Vec<&str> = ready.datacenters.iter().flat_map(|it| &it.nodes).map(|it| it.name.as_str()).collect();
    let unknown = || UsageError(format!("name one of the nodes {}, or give the --endpoint of a node", all.join(", ")));
    let name = node.or(all.first().copied().filter(|_| all.len() == 1)).ok_or_else(unknown)?;
    let datacenter = ready.datacenters.iter().find(|it| it.nodes.iter().any(|it| it.name == name));
    let mut nodes: Vec<_> = datacenter.ok_or_else(unknown)?.nodes.iter().collect();
    nodes.sort_by_key(|it| it.name != name);
    Ok(nodes.into_iter().map(|it| Question { endpoint: it.rest.clone(), node: Some(name.to_owned()) }).collect())
}

fn in_words(StopVerdict { node, can_stop, waits_for, interrupts }: &StopVerdict) -> String {
    match (can_stop, &interrupts[..]) {
        (false, _) => format!("{node} must not be stopped now:\n  - {}", waits_for.join("\n  - ")),
        (true, []) => format!("{node} can be stopped now"),
        (true, _) => format!("{node} can be stopped, but while it is down:\n  - {}", interrupts.join("\n  - ")),
    }
}
