//! Replaces the outdated pods of the Helm chart one at a time, each when its node can be stopped
//! (docs/design/operations.md). It keeps no state, so it can be interrupted anywhere.
//!
//! Invariant: a ready pod is replaced only while all pods of the release are ready, and only by an eviction. So it
//! can't coincide with the drain of a machine.

use std::time::Duration;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{DeleteParams, EvictParams, ListParams, Preconditions};
use kube::{Api, Client, ResourceExt};
use meridian_admin_client::stopping::{Question, stop_verdict};
use meridian_env::{Clock, SystemClock};
use meridian_s3_client::HttpClient;

use crate::status::Problem;

const PASS_INTERVAL: Duration = Duration::from_secs(3);
const PASS_DEADLINE: Duration = Duration::from_secs(120);
/// A pod counts as ready when it has been so for this long.
const READY_S_MIN: i64 = 5;
/// An outdated pod that has not been ready for this long is replaced out of turn, because the update may be its cure.
/// A shorter time may be an election.
const BROKEN_S_MIN: i64 = 60;
/// The most nodes that are asked about one pod.
const ASKED_MAX: usize = 3;

pub struct Updater<'a> {
    /// The labels of the StatefulSets and their pods.
    pub selector: &'a str,
    /// The REST address of a pod, with `{pod}` and `{datacenter}`.
    pub address: &'a str,
    pub connect: &'a dyn Fn() -> Result<HttpClient, String>,
}

/// A pod that a StatefulSet should have.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Slot {
    pod: String,
    datacenter: String,
    uid: Option<String>,
    is_outdated: bool,
    condition: Condition,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Condition {
    Ready,
    /// It is missing, stops, starts, or has failed only just now.
    Changing,
    Broken,
}

#[derive(Debug, PartialEq, Eq)]
enum Step<'s> {
    Rest,
    WaitFor(&'s Slot),
    Replace(&'s Slot),
}

fn next_step(slots: &[Slot]) -> Step<'_> {
    let mut outdated = slots.iter().filter(|slot| slot.is_outdated);
    let Some(first) = outdated.clone().next() else { return Step::Rest };
    if let Some(broken) = outdated.find(|slot| slot.condition == Condition::Broken) {
        return Step::Replace(broken);
    }
    slots.iter().find(|slot| slot.condition != Condition::Ready).map_or(Step::Replace(first), Step::WaitFor)
}

impl Updater<'_> {
    /// Serves the namespace of its service account or of `KUBECONFIG`, until the future is dropped.
    ///
    /// # Errors
    /// The StatefulSets can't be listed at the start. Later failures are logged and retried.
    pub async fn run(&self) -> Result<(), Problem> {
        let kubernetes = Client::try_default().await?;
        self.slots(&kubernetes).await?;
        let mut logged = String::new();
        loop {
            let state = match tokio::time::timeout(PASS_DEADLINE, self.pass(&kubernetes)).await {
                Ok(Ok(state)) => state,
                Ok(Err(problem)) => format!("the update waits: {problem}"),
                Err(_) => "the update waits: Kubernetes does not respond".to_owned(),
            };
            if state != logged {
                tracing::info!("{state}");
                logged = state;
            }
            tokio::time::sleep(PASS_INTERVAL).await;
        }
    }

    /// Takes at most one step, and returns the state of the update.
    async fn pass(&self, kubernetes: &Client) -> Result<String, Problem> {
        let slots = self.slots(kubernetes).await?;
        let slot = match next_step(&slots) {
            Step::Rest => return Ok("no pod is outdated".to_owned()),
            Step::WaitFor(slot) => return Ok(format!("the update waits until {} is ready", slot.pod)),
            Step::Replace(slot) => slot,
        };
        if let Some(objection) = self.objection(slot, &slots).await {
            return Ok(format!("the update waits, because {} can't be stopped: {objection}", slot.pod));
        }
        let pods = Api::<Pod>::default_namespaced(kubernetes.clone());
        let this_pod = Preconditions { uid: slot.uid.clone(), resource_version: None };
        let deletion = DeleteParams::default().preconditions(this_pod);
        if slot.condition == Condition::Ready {
            pods.evict(&slot.pod, &EvictParams { delete_options: Some(deletion), ..EvictParams::default() }).await?;
        } else {
            // The disruption budget would refuse it while a second pod is not ready.
            pods.delete(&slot.pod, &deletion).await?;
        }
        Ok(format!("{} is being replaced", slot.pod))
    }

    /// What the nodes say against stopping this one. If none can tell, the readiness of the pods decides alone, so
    /// that an upgrade from release 0.1.0 can begin.
    async fn objection(&self, slot: &Slot, slots: &[Slot]) -> Option<String> {
        let is_serving = |it: &&Slot| it.datacenter == slot.datacenter && it.condition == Condition::Ready;
        let mut asked: Vec<&Slot> = slots.iter().filter(is_serving).collect();
        if asked.is_empty() {
            return None; // a datacenter that does not serve has nothing to protect
        }
        asked.sort_by_key(|it| (*it != slot, it.is_outdated));
        let question = |it: &Slot| Question {
            endpoint: self.address.replace("{pod}", &it.pod).replace("{datacenter}", &it.datacenter),
            node: (it != slot).then(|| slot.pod.clone()),
        };
        let questions: Vec<Question> = asked.into_iter().take(ASKED_MAX).map(question).collect();
        let verdict = match (self.connect)() {
            Ok(http) => stop_verdict(&http, &questions).await.map_err(|error| error.to_string()),
            Err(reason) => Err(reason),
        };
        match verdict {
            Ok(verdict) => (!verdict.can_stop).then(|| verdict.waits_for.join("; ")),
            Err(reason) => {
                tracing::warn!(pod = slot.pod, reason, "only the readiness of the pods is known");
                None
            }
        }
    }

    /// By datacenter, and in each from the last pod to the first.
    async fn slots(&self, kubernetes: &Client) -> Result<Vec<Slot>, Problem> {
        let selected = ListParams::default().labels(self.selector);
        let sets = Api::<StatefulSet>::default_namespaced(kubernetes.clone()).list(&selected).await?.items;
        let pods = Api::<Pod>::default_namespaced(kubernetes.clone()).list(&selected).await?.items;
        let now_s = (SystemClock::new().wall().unix_ms() / 1000) as i64;
        let mut slots = Vec::new();
        for set in &sets {
            // Before its controller has seen a change, a StatefulSet names an older revision.
            let status = set.status.as_ref().filter(|status| status.observed_generation == set.metadata.generation);
            let revision = status.and_then(|status| status.update_revision.as_ref());
            for number in (1..=set.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(1)).rev() {
                let name = format!("{}-{number}", set.name_any());
                let pod = pods.iter().find(|pod| pod.name_any() == name && pod.metadata.deletion_timestamp.is_none());
                let has = pod.and_then(|pod| pod.labels().get("controller-revision-hash"));
                slots.push(Slot {
                    pod: name,
                    datacenter: set.name_any(),
                    uid: pod.and_then(|pod| pod.uid()),
                    is_outdated: revision.zip(has).is_some_and(|(wanted, has)| wanted != has),
                    condition: pod.map_or(Condition::Changing, |pod| condition_of(pod, now_s)),
                });
            }
        }
        Ok(slots)
    }
}

fn condition_of(pod: &Pod, now_s: i64) -> Condition {
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let ready = conditions.find(|condition| condition.type_ == "Ready");
    let since = ready.and_then(|it| it.last_transition_time.as_ref()).or(pod.metadata.creation_timestamp.as_ref());
    let lasted_s = since.map_or(0, |time| now_s - time.0.as_second());
    match ready.is_some_and(|it| it.status == "True") {
        true if lasted_s >= READY_S_MIN => Condition::Ready,
        false if lasted_s >= BROKEN_S_MIN => Condition::Broken,
        _ => Condition::Changing,
    }
}

#[cfg(test)]
mod tests {
    use super::Condition::{Broken, Changing, Ready};
    use super::*;

    /// Each pod with its condition, and whether it is outdated.
    fn step(pods: &[(Condition, bool)]) -> String {
        let slot = |(number, (condition, is_outdated)): (usize, &(Condition, bool))| Slot {
            pod: number.to_string(),
            datacenter: "dc-a".to_owned(),
            uid: None,
            is_outdated: *is_outdated,
            condition: *condition,
        };
        match next_step(&pods.iter().enumerate().map(slot).collect::<Vec<_>>()) {
            Step::Rest => "rest".to_owned(),
            Step::WaitFor(slot) => format!("wait for {}", slot.pod),
            Step::Replace(slot) => format!("replace {}", slot.pod),
        }
    }

    #[test]
    fn a_ready_pod_is_replaced_only_while_all_are_ready() {
        assert_eq!(step(&[(Ready, true)]), "replace 0");
        assert_eq!(step(&[(Ready, false), (Ready, true), (Ready, true)]), "replace 1");
        assert_eq!(step(&[(Ready, true), (Ready, true), (Changing, true)]), "wait for 2");
        assert_eq!(step(&[(Broken, false), (Ready, true), (Ready, true)]), "wait for 0");
        assert_eq!(step(&[(Broken, false), (Ready, false)]), "rest");
    }

    #[test]
    fn a_broken_pod_gets_the_update_first() {
        assert_eq!(step(&[(Ready, true), (Ready, true), (Broken, true)]), "replace 2");
        assert_eq!(step(&[(Changing, false), (Broken, true), (Broken, true)]), "replace 1");
    }
}
