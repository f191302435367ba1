//! Carries calls of the admin API to other nodes, so that any node can show and change any datacenter. The calls and
//! their outcomes are opaque here; the REST gateway defines them.
//!
//! Invariant: the caller has authenticated an administrator. The called node trusts it as it trusts any member.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use meridian_wire::call;
use meridian_wire::replication::AdminRequest;

use crate::error::reason_of;
use crate::local::Local;
use crate::peers::{Peers, Sibling};

/// Takes a call, and returns its outcome.
pub type AdminHandler = dyn Fn(String) -> BoxFuture<'static, String> + Send + Sync;

/// See the module.
pub struct AdminRelay {
    local: Arc<Local>,
    peers: Arc<Peers>,
    /// Weak, because the handler has this relay.
    handler: OnceLock<Weak<AdminHandler>>,
}

impl AdminRelay {
    pub(crate) fn new(local: &Arc<Local>, peers: &Arc<Peers>) -> Arc<Self> {
        Arc::new(Self { local: Arc::clone(local), peers: Arc::clone(peers), handler: OnceLock::new() })
    }

    /// Lets `handler` serve the calls of other nodes, for as long as the caller keeps it.
    pub fn serve(&self, handler: &Arc<AdminHandler>) {
        let _ = self.handler.set(Arc::downgrade(handler));
    }

    pub(crate) fn handler(&self) -> Option<Arc<AdminHandler>> {
        self.handler.get()?.upgrade()
    }

    /// The names of the other datacenters.
    pub fn other_datacenters(&self) -> Vec<String> {
        self.peers.sources().ids().into_iter().map(|id| self.peers.name_of(id)).collect()
    }

    /// Calls a node of another datacenter. `None` if there is no such datacenter.
    ///
    /// # Errors
    /// Why there is no response. The call may have taken effect.
    pub async fn call_datacenter(
        &self,
        name: &str,
        body: String,
        deadline: Duration,
    ) -> Option<Result<String, String>> {
        let source = self.peers.sources().all().into_iter().find(|it| self.peers.name_of(it.id()) == name)?;
        if source.is_silent() {
            return Some(Err(format!("{name} can't be reached")));
        }
        let (request, mut client) = (AdminRequest { caller: self.local.caller(), call: body }, source.client());
        let reply = call(deadline, request, |request| async move { client.admin(request).await }).await;
        Some(
            reply
                .map(|reply| reply.outcome)
                .map_err(|status| format!("{name} does not respond: {}", reason_of(&status))),
        )
    }

    /// Calls another node of this datacenter.
    ///
    /// # Errors
    /// As `call_datacenter`.
    pub async fn call_sibling(&self, sibling: &Sibling, body: String, deadline: Duration) -> Result<String, String> {
        let name = &sibling.name;
        if !self.local.control.is_live(sibling.node) {
            return Err(format!("{name} is down"));
        }
        let (request, mut client) = (AdminRequest { caller: self.local.caller(), call: body }, sibling.client());
        let reply = call(deadline, request, |request| async move { client.admin(request).await }).await;
        reply.map(|reply| reply.outcome).map_err(|status| format!("{name} does not respond: {}", reason_of(&status)))
    }
}
