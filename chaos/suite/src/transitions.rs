//! The operator who lets lifecycle rules move the objects of all workloads between classes. The checkers of the
//! workloads do not know of it, because a transition changes nothing that they see.

use std::time::Duration;

use anyhow::Result;
use meridian_env::Random;
use tokio::time::{sleep, timeout};

use crate::cluster::{Cluster, Node};
use crate::requests::Request;
use crate::workloads::EXPIRY_RULE;

const BUCKETS: [&str; 9] =
    ["archive", "registers", "home", "limited", "expiring", "versions", "renames", "conflicts", "moments"];
const CLASS_PREFIX: &str = "MOVED";
const COMMAND_TIME_MAX: Duration = Duration::from_secs(20);
const ADVICE_INTERVAL: Duration = Duration::from_secs(10);
const END: &str = "</LifecycleConfiguration>";

/// A lifecycle rule that moves all versions with a prefix, whatever their size, to each class after its days.
pub fn rule(prefix: &str, steps: &[(u64, &str)]) -> String {
    let step = |(days, class): &(u64, &str)| {
        format!(
            "<Transition><Days>{days}</Days><StorageClass>{class}</StorageClass></Transition>\
             <NoncurrentVersionTransition><NoncurrentDays>{days}</NoncurrentDays>\
             <StorageClass>{class}</StorageClass></NoncurrentVersionTransition>"
        )
    };
    let filter = format!("<And><Prefix>{prefix}</Prefix><ObjectSizeLessThan>999999999</ObjectSizeLessThan></And>");
    let steps: String = steps.iter().map(step).collect();
    format!("<Rule><Status>Enabled</Status><Filter>{filter}</Filter>{steps}</Rule>")
}

/// Gives a bucket these rules, besides that of its workload.
pub fn set_rules(bucket: &str, rules: &str) -> Request {
    let path = format!("/{bucket}?lifecycle");
    match (bucket, rules) {
        ("expiring", _) => Request::s3("PUT", path).document(&EXPIRY_RULE.replace(END, &format!("{rules}{END}"))),
        (_, "") => Request::s3("DELETE", path),
        _ => Request::s3("PUT", path).document(&format!("<LifecycleConfiguration>{rules}{END}")),
    }
}

/// Moves objects through two new classes, for about `lasts`. It runs beside other operations, so any step may fail.
pub async fn run(cluster: &Cluster, node: &Node, lasts: Duration, random: &mut Random) -> Result<()> {
    let classes = [(); 2].map(|()| format!("{CLASS_PREFIX}{}", cluster.new_number()));
    for class in &classes {
        // A class keeps a second datacenter if the checkers expect one.
        let mut names = datacenter_names(cluster);
        while names.len() > 1 + usize::from(cluster.remote_copies() > 0) {
            names.swap_remove(random.index(names.len()));
        }
        let is_named = cluster.may_be_weakened() && cluster.settings.datacenters > 1 && random.chance(600);
        let options = if is_named { format!(" --datacenters {}", names.join(",")) } else { String::new() };
        let line = format!("class create {class}{options}");
        cluster.note(format!("`{line}`: {:?}", timeout(COMMAND_TIME_MAX, cluster.command(Some(node), &line)).await));
    }
    let rule = rule("", &[(random.below(2), &classes[0]), (random.between(2, 4), &classes[1])]);
    for bucket in BUCKETS {
        set_rules(bucket, &rule).send(cluster, node).await;
    }
    sleep(lasts).await;
    // Other operations can leave a class unusable, which the status reports until its rules are removed.
    for bucket in BUCKETS {
        let remove = async || {
            let response = set_rules(bucket, "").send(cluster, &cluster.any_node(random)).await;
            response.is_definite().then_some(()).ok_or_else(|| response.summary())
        };
        cluster.eventually("C17", "", remove).await?;
        let listing = Request::s3("GET", format!("/{bucket}?versions")).send(cluster, &cluster.any_node(random)).await;
        listing.text().matches(CLASS_PREFIX).for_each(|_| cluster.journal.count("versions in a class of transitions"));
    }
    Ok(())
}

/// Removes the rules of `run` once more, in every datacenter, because a removal can be lost with its datacenter.
pub async fn end_round(cluster: &Cluster) -> Result<()> {
    for node in cluster.entrances() {
        for bucket in BUCKETS {
            set_rules(bucket, "").insist(cluster, &node).await?;
        }
    }
    Ok(())
}

/// Runs `removal`, a `dc remove` of `name`, and widens the classes that it waits for. The command does not fail for
/// such a class, and `run` may create one at any time. `node` is in a datacenter that stays.
pub async fn widen_during<T>(cluster: &Cluster, node: &Node, name: &str, removal: impl Future<Output = T>) -> T {
    let (mut removal, line) = (Box::pin(removal), format!("dc remove {name} --dry-run"));
    loop {
        let widen = Box::pin(async {
            sleep(ADVICE_INTERVAL).await;
            let preview = cluster.command_json(node, &line).await.to_string();
            widen_classes(cluster, Some(node), &preview).await;
        });
        tokio::select! {
            biased;
            outcome = &mut removal => return outcome,
            () = widen => {}
        }
    }
}

/// Follows the advice in the output of a command, if it asks for more datacenters in classes of `run` or of disks.
pub async fn widen_classes(cluster: &Cluster, node: Option<&Node>, output: &str) {
    let is_ours = |rest: &&str| rest.starts_with(CLASS_PREFIX) || rest.starts_with("vdisk-");
    for rest in output.split("class set ").skip(1).filter(is_ours) {
        let (class, all) = (rest.split(' ').next().unwrap_or_default(), datacenter_names(cluster).join(","));
        let line = format!("class set {class} --datacenters {all}");
        cluster.note(format!("`{line}`: {:?}", cluster.command(node, &line).await));
    }
}

fn datacenter_names(cluster: &Cluster) -> Vec<String> {
    cluster.datacenters().iter().map(|it| it.name.clone()).collect()
}
