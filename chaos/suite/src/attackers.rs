//! A user with stolen keys in the random plans, and the checker of what stops it (C28).

use anyhow::Result;
use tokio::time::{Duration, sleep};

use crate::cluster::{Cluster, Node};
use crate::journal::check;
use crate::requests::{Request, Sender};

/// A new account runs into its limits, and is disabled while it writes. Any step may fail, but none may succeed that a
/// limit forbids.
pub async fn attack(cluster: &Cluster, node: &Node, lasts: Duration) -> Result<()> {
    let name = format!("thief-{}", cluster.new_number());
    let (access_key, secret_key) = (&*name.to_uppercase().replace('-', "KEYOFTHE").leak(), "the-secret-of-the-thief");
    for line in [
        format!("user create {name} --access-key {access_key} --secret-key {secret_key}"),
        format!("bucket create {name} --owner {name}"),
        format!("bucket limits {name} --window-max 1h"),
    ] {
        if cluster.command(Some(node), &line).await.is_err() {
            return Ok(());
        }
    }
    let send = async |request: Request, at: &Node| {
        request.by(Sender::User { access_key, secret_key }).send(cluster, at).await.status
    };
    let window = Request::rest("PUT", format!("/admin/v1/buckets/{name}/history")).body(r#"{"window_ms":7200000}"#);
    let status = send(window, node).await;
    check!(cluster, "C28", &name, status != 200, "an owner has set a window above the ceiling");

    let write = |number: u32| Request::s3("PUT", format!("/{name}/{number}"));
    let writing = async {
        for number in 0..4 {
            send(write(number), node).await;
            sleep(lasts / 4).await;
        }
    };
    let disabling = async {
        sleep(lasts / 2).await;
        if cluster.command(Some(node), &format!("user disable {name}")).await.is_ok() {
            for other in cluster.nodes().iter().filter(|it| it.datacenter.name == node.datacenter.name) {
                let status = send(write(9), other).await;
                check!(cluster, "C28", &name, status != 200, "a disabled account has written");
            }
        }
        Ok(())
    };
    tokio::join!(writing, disabling).1
}
