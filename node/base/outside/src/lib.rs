//! The things outside the cluster that a node depends on (docs/design/health.md#dependencies).
//!
//! The client of such a thing owns a [`Dependency`], and makes every call through it. It gives the node a [`Watched`],
//! which adds a probe. The node runs the probes, and turns the problems into the health check of their kind.
//!
//! Invariant: nothing that a client of Meridian sends decides the outcome of a probe.

mod outcomes;

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use self::outcomes::Outcomes;
pub use self::outcomes::Pace;

/// It is longer than the timeouts of most clients, whose errors say more.
const PROBE_TIME_MAX: Duration = Duration::from_secs(12);

macro_rules! kinds {
    ($($kind:ident,)*) => {
        /// The node matches on it to list the dependencies of a kind, and to name their check. So a new kind does not
        /// compile without both.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum DependencyKind {
            $($kind,)*
        }

        impl DependencyKind {
            pub const ALL: &[Self] = &[$(Self::$kind,)*];
        }
    };
}

kinds! {
    Certificate,
    Clock,
    Kms,
    SignOn,
    Audit,
    Webhook,
    Remote,
    ImportSource,
}

/// One thing outside the cluster. Clones share their outcomes.
#[derive(Debug, Clone)]
pub struct Dependency(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    kind: DependencyKind,
    name: String,
    outcomes: Mutex<Outcomes>,
}

impl Dependency {
    /// `name` is for operators, such as `the remote cloud`.
    pub fn new(kind: DependencyKind, name: impl Into<String>) -> Self {
        Self(Arc::new(Shared { kind, name: name.into(), outcomes: Mutex::new(Outcomes::new(Instant::now())) }))
    }

    /// Makes a call, and records its outcome. `fault` says why the dependency is to blame for a result. It returns
    /// `None` if the dependency has worked, even if it has refused a missing key or a wrong password.
    pub async fn call<T>(&self, call: impl Future<Output = T>, fault: impl FnOnce(&T) -> Option<String>) -> T {
        let result = call.await;
        let fault = fault(&result);
        self.0.outcomes.lock().call_has_ended(Instant::now(), fault);
        result
    }

    /// Adds the probe, which gets a clone of `client`. A probe must be cheap, and change nothing.
    pub fn probed_by<Client, Probe>(
        &self,
        client: Client,
        probe: impl Fn(Client) -> Probe + Send + Sync + 'static,
    ) -> Watched
    where
        Client: Clone + Send + Sync + 'static,
        Probe: Future<Output = Result<(), String>> + Send + 'static,
    {
        Watched { shared: Arc::clone(&self.0), probe: Box::new(move || probe(client.clone()).boxed()) }
    }
}

/// A dependency with its probe.
pub struct Watched {
    shared: Arc<Shared>,
    probe: Box<dyn Fn() -> BoxFuture<'static, Result<(), String>> + Send + Sync>,
}

impl Watched {
    pub fn kind(&self) -> DependencyKind {
        self.shared.kind
    }

    /// The probe, if it is due. No further one is due until it has run.
    pub fn due_probe(&self, pace: Pace) -> Option<BoxFuture<'static, ()>> {
        if !self.shared.outcomes.lock().begin_probe(Instant::now(), pace) {
            return None;
        }
        let shared = Arc::clone(&self.shared);
        let probe = (self.probe)();
        let recorded = async move {
            let late = |_| Err(format!("no response within {} s", PROBE_TIME_MAX.as_secs()));
            let outcome = timeout(PROBE_TIME_MAX, probe).await.unwrap_or_else(late);
            shared.outcomes.lock().probe_has_ended(Instant::now(), outcome.err());
        };
        Some(recorded.boxed())
    }

    /// Its name and why it fails, if it has failed for `pace.tolerated`.
    pub fn problem(&self, pace: Pace) -> Option<String> {
        let outcomes = self.shared.outcomes.lock();
        Some(format!("{}: {}", self.shared.name, outcomes.problem(Instant::now(), pace)?))
    }
}
