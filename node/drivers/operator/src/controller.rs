//! Watches the resources, and keeps their finalizers and their status.
//!
//! A spec is decoded in its own pass, not in the watch, so that one bad resource can't stop all others.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::jiff::Timestamp;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams, Patch, PatchParams};
use kube::runtime::controller::{self, Action, Controller};
use kube::runtime::reflector::ObjectRef;
use kube::runtime::watcher;
use kube::{Api, Client, Resource, ResourceExt};
use meridian_admin_client::AdminClient;
use meridian_env::{Clock, SystemClock};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::admin::{Admin, ClusterName};
use crate::buckets;
use crate::keys::{AccessKey, LABEL, SecretConfig};
use crate::status::{self, Problem, Reason};

const GROUP: &str = "meridian.storage";
const FINALIZER: &str = "meridian.storage/cleanup";
/// Changes in Meridian cause no event, so everything is compared again after this time.
const REVIEW_INTERVAL: Duration = Duration::from_secs(600);
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
const PASS_DEADLINE: Duration = Duration::from_secs(180);
/// Concurrent passes for each kind of resource.
const PASSES_MAX: u16 = 8;

struct Operator {
    kubernetes: Client,
    admin: Admin,
    secrets: SecretConfig,
}

#[derive(Debug, Clone, Copy)]
enum Kind {
    Bucket,
    AccessKey,
}

impl Kind {
    fn resource(self) -> ApiResource {
        let (kind, plural) = match self {
            Self::Bucket => ("Bucket", "buckets"),
            Self::AccessKey => ("AccessKey", "accesskeys"),
        };
        ApiResource::from_gvk_with_plural(&GroupVersionKind::gvk(GROUP, "v1alpha1", kind), plural)
    }
}

/// Serves all namespaces until the future is dropped, which is safe at any time. `api` needs an administrator's keys.
/// Kubernetes is found through `KUBECONFIG`, `~/.kube/config` or the pod's service account.
///
/// # Errors
/// The resources can't be listed at the start. Later failures are logged and retried.
pub async fn run(api: meridian_s3_client::Api, cluster: ClusterName, secrets: SecretConfig) -> Result<(), Problem> {
    let kubernetes = Client::try_default().await?;
    let operator = Arc::new(Operator { kubernetes, admin: Admin { client: AdminClient::new(api), cluster }, secrets });
    for kind in [Kind::Bucket, Kind::AccessKey] {
        operator.all(kind).list(&ListParams::default().limit(1)).await?;
    }
    let controller = |kind: Kind| Controller::new_with(operator.all(kind), watcher::Config::default(), kind.resource());
    let keys = controller(Kind::AccessKey);
    let known = keys.store();
    let keys_of = move |bucket: DynamicObject| {
        let mut keys = known.state();
        keys.retain(|key| key.namespace() == bucket.namespace() && key.data["spec"]["bucket"] == bucket.name_any());
        keys.into_iter().map(|key| ObjectRef::from_obj_with(&*key, Kind::AccessKey.resource()))
    };
    let keys = keys
        .owns(Api::<Secret>::all(operator.kubernetes.clone()), watcher::Config::default().labels(&LABEL.join("=")))
        .watches_with(operator.all(Kind::Bucket), Kind::Bucket.resource(), watcher::Config::default(), keys_of);
    tracing::info!("watching Buckets and AccessKeys");
    tokio::join!(
        drive(controller(Kind::Bucket), Kind::Bucket, operator.clone()),
        drive(keys, Kind::AccessKey, operator.clone()),
        operator.keep_revoking_orphans(),
    );
    Ok(())
}

async fn drive(controller: Controller<DynamicObject>, kind: Kind, operator: Arc<Operator>) {
    let pass = move |seen: Arc<DynamicObject>, operator: Arc<Operator>| async move {
        in_time(operator.pass(kind, &seen.namespace().unwrap_or_default(), &seen.name_any())).await
    };
    let controller = controller.with_config(controller::Config::default().concurrency(PASSES_MAX));
    let mut outcomes = Box::pin(controller.run(pass, |_, _, _| Action::requeue(RETRY_INTERVAL), operator));
    while let Some(outcome) = outcomes.next().await {
        match outcome {
            Ok(_) | Err(controller::Error::ObjectNotFound(_)) => {}
            Err(error) => tracing::warn!(?kind, %error, "trying again"),
        }
    }
}

async fn in_time<T>(work: impl Future<Output = Result<T, Problem>>) -> Result<T, Problem> {
    tokio::time::timeout(PASS_DEADLINE, work).await.map_err(|elapsed| Reason::Unavailable.because(elapsed))?
}

impl Operator {
    fn all(&self, kind: Kind) -> Api<DynamicObject> {
        Api::all_with(self.kubernetes.clone(), &kind.resource())
    }

    async fn pass(&self, kind: Kind, namespace: &str, name: &str) -> Result<Action, Problem> {
        let api = Api::<DynamicObject>::namespaced_with(self.kubernetes.clone(), namespace, &kind.resource());
        // The watch may lag. Its copy could bring back a key that the previous pass has revoked.
        let Some(mut object) = api.get_opt(name).await? else { return Ok(Action::await_change()) };
        let is_held = object.finalizers().iter().any(|finalizer| finalizer == FINALIZER);
        let outcome = if object.metadata.deletion_timestamp.is_none() {
            if !is_held {
                object.finalizers_mut().push(FINALIZER.to_owned());
                object = store_finalizers(&api, &object).await?;
            }
            self.apply(kind, namespace, &object).await
        } else if !is_held {
            return Ok(Action::await_change());
        } else if let Err(problem) = self.remove(kind, namespace, &object).await {
            Err(problem)
        } else {
            object.finalizers_mut().retain(|finalizer| finalizer != FINALIZER);
            store_finalizers(&api, &object).await?;
            tracing::info!(?kind, namespace, name, "removed");
            return Ok(Action::await_change());
        };
        let now = Timestamp::from_second((SystemClock::new().wall().unix_ms() / 1000) as i64).unwrap_or_default();
        let status = status::next(&object.data["status"], object.metadata.generation, &outcome, &now.to_string());
        if status != object.data["status"] {
            match &outcome {
                Ok(_) => tracing::info!(?kind, namespace, name, "ready"),
                Err(problem) => tracing::warn!(?kind, namespace, name, %problem, "not ready"),
            }
            let patch = json!({ "metadata": { "resourceVersion": object.resource_version() }, "status": status });
            api.patch_status(name, &PatchParams::default(), &Patch::Merge(patch)).await?;
        }
        Ok(Action::requeue(if outcome.is_ok() { REVIEW_INTERVAL } else { RETRY_INTERVAL }))
    }

    async fn apply(&self, kind: Kind, namespace: &str, object: &DynamicObject) -> Result<Value, Problem> {
        match kind {
            Kind::Bucket => buckets::apply(&self.admin, namespace, &object.name_any(), spec(object)?).await,
            Kind::AccessKey => {
                let owner = object.controller_owner_ref(&kind.resource());
                let owner = owner.ok_or_else(|| Reason::Invalid.because("the resource has no UID"))?;
                let key = AccessKey { namespace, owner, spec: spec(object)?, status: &object.data["status"] };
                key.apply(&self.admin, &Api::namespaced(self.kubernetes.clone(), namespace), &self.secrets).await
            }
        }
    }

    async fn remove(&self, kind: Kind, namespace: &str, object: &DynamicObject) -> Result<(), Problem> {
        match kind {
            Kind::Bucket => buckets::remove(&self.admin, namespace, &object.name_any(), spec(object)?).await,
            // Kubernetes deletes the Secret together with its owner.
            Kind::AccessKey => match self.admin.user(&self.user_of(object)).await {
                Ok(Some(user)) => self.admin.delete_user(&user.name).await,
                Err(problem) if problem.reason != Reason::NotOwned => Err(problem),
                _ => Ok(()),
            },
        }
    }

    fn user_of(&self, key: &DynamicObject) -> String {
        self.admin.user_name(&key.namespace().unwrap_or_default(), &key.uid().unwrap_or_default())
    }

    async fn keep_revoking_orphans(&self) {
        loop {
            let outcome = in_time(self.revoke_orphans()).await;
            if let Err(problem) = &outcome {
                tracing::warn!(%problem, "can't look for keys without a resource");
            }
            tokio::time::sleep(if outcome.is_ok() { REVIEW_INTERVAL } else { RETRY_INTERVAL }).await;
        }
    }

    /// Revokes the keys whose resource is gone, for example because its finalizer was removed by hand.
    async fn revoke_orphans(&self) -> Result<(), Problem> {
        // The users are listed first: each is younger than its resource, so a new one never looks like an orphan.
        let users = self.admin.users_of_keys().await?;
        let keys = self.all(Kind::AccessKey).list(&ListParams::default()).await?;
        let wanted: BTreeSet<String> = keys.iter().map(|key| self.user_of(key)).collect();
        for user in users.iter().filter(|user| !wanted.contains(*user)) {
            self.admin.delete_user(user).await?;
            tracing::info!(user, "revoked a key whose AccessKey is gone");
        }
        Ok(())
    }
}

fn spec<T: DeserializeOwned>(object: &DynamicObject) -> Result<T, Problem> {
    T::deserialize(&object.data["spec"]).map_err(|error| Reason::Invalid.because(format!("spec: {error}")))
}

/// Fails if the resource has changed since it was read, so that the finalizers of others are kept.
async fn store_finalizers(api: &Api<DynamicObject>, object: &DynamicObject) -> kube::Result<DynamicObject> {
    let metadata = json!({ "resourceVersion": object.resource_version(), "finalizers": object.finalizers() });
    api.patch(&object.name_any(), &PatchParams::default(), &Patch::Merge(json!({ "metadata": metadata }))).await
}
