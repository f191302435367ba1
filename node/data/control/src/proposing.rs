//! Proposes commands from this node to the control group, and caches what this node has applied.
//!
//! This module finds the leader, converts errors to `ControlError`, and issues the stamps that some commands carry.
//!
//! Invariants:
//! - Every call ends within the configured wait.
//! - A command with an unknown outcome is retried. This is safe for every command (see `command`).
//! - After the reply, the command is visible in this node's own view.
//! - The volume registry has a *closed timestamp*: a promise that no further volume is created with a stamp at or below
//!   that time. A command that would break this promise is refused, and is then retried with a stamp above the closed
//!   timestamp (closed-before-watermark).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use meridian_boxed::boxed;
use meridian_env::HybridClock;
use meridian_raft::{
    ForwardError, ForwardHandler, Group, GroupMembers, Leadership, ProposeError, RaftHost, ReadError, Route,
    decode_forwarded, encode_forwarded,
};
use meridian_store::GroupId;
use meridian_types::encoding::measure;
use meridian_types::{FeatureLevel, NodeId, Timestamp};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::state::changes::{Changes, NotingMachine};
use crate::state::command::{Command, Refusal, Response};
use crate::state::error::{ControlError, unexpected_response};
use crate::state::machine::ControlMachine;
use crate::state::records::{RowError, VolumeRecord};
use crate::state::registry::{Registry, refresh};

/// Maximum number of attempts to get a stamp above the registry's closed timestamp. After each refusal, this node
/// advances its clock past that timestamp, so the next attempt fails only if the closed timestamp has advanced again.
const STAMP_ATTEMPTS_MAX: usize = 8;

/// The timeout of one request that is forwarded to the leader. It keeps an unreachable leader from using up the whole
/// configured wait.
const ATTEMPT_DEADLINE: Duration = Duration::from_millis(1500);
/// How long a read waits for a leader. It covers one election.
const READ_DEADLINE: Duration = Duration::from_secs(3);
/// The pause before the next search for the leader.
const ATTEMPT_PAUSE: Duration = Duration::from_millis(100);

/// This node's access to the control group: its commands, and what it has applied.
pub(crate) struct Proposing {
    group: Group,
    route: Route,
    clock: Arc<HybridClock>,
    cache: RegistryCache,
    leadership: watch::Receiver<Leadership>,
    node: NodeId,
    wait: Duration,
    /// Handles commands that other nodes forward. `RaftHost` does not own the handler, so this field keeps it alive.
    _commands: Arc<dyn ForwardHandler>,
}

impl Proposing {
    /// Starts this node's member of the raft group. `wait` is the longest that a command waits for its outcome.
    pub(crate) async fn start(
        machine: ControlMachine,
        node: NodeId,
        members: &GroupMembers,
        host: &Arc<RaftHost>,
        clock: Arc<HybridClock>,
        wait: Duration,
    ) -> Result<Self, ControlError> {
        let changes = Arc::new(Changes::default());
        let understood = machine.understood;
        let machine = Arc::new(NotingMachine::new(machine, Arc::clone(&changes)));
        let started = host.start_group(GroupId::CONTROL, machine, members.clone()).await;
        let group = started.map_err(|error| ControlError::Unavailable { reason: format!("start: {error}") })?;
        let damaged = |error: RowError| ControlError::Damaged { reason: error.to_string() };
        let cache = RegistryCache::new(group.clone(), changes).map_err(damaged)?;
        let leadership = group.leadership();
        let commands: Arc<dyn ForwardHandler> = Arc::new(CommandsOfOthers { group: group.clone(), understood, wait });
        host.handle_forwarded(GroupId::CONTROL, &commands);
        let route = host.route(GroupId::CONTROL, members.clone(), Some(group.clone()));
        Ok(Self { group, route, clock, cache, leadership, node, wait, _commands: commands })
    }

    pub(crate) fn group(&self) -> &Group {
        &self.group
    }

    pub(crate) fn clock(&self) -> &HybridClock {
        &self.clock
    }

    pub(crate) fn node(&self) -> NodeId {
        self.node
    }

    pub(crate) fn leadership(&self) -> Leadership {
        *self.leadership.borrow()
    }

    /// What this node has applied.
    pub(crate) fn registry(&self) -> Arc<Registry> {
        self.cache.get()
    }

    /// Like `registry`, but with every command that was acknowledged before the call.
    #[boxed]
    pub(crate) async fn current_registry(&self) -> Result<Arc<Registry>, ControlError> {
        let unavailable = |error: ReadError| ControlError::Unavailable { reason: error.to_string() };
        self.route.read(READ_DEADLINE).await.map_err(unavailable)?;
        Ok(self.registry())
    }

    /// Commits a command. A `StalePlan` refusal is not an error, because the next round plans again.
    pub(crate) async fn commit_repair(&self, command: Command) -> Result<(), ControlError> {
        match self.propose(command).await? {
            Response::RepairCommitted | Response::MirrorsAssigned => Ok(()),
            Response::Refused(Refusal::StalePlan) => Ok(()),
            other => Err(unexpected_response(other)),
        }
    }

    /// Sends a command to the leader, and retries until the deadline if an election is in progress. A refusal is
    /// returned as `Ok(Response::Refused)`, and the caller must handle it.
    #[boxed]
    pub(crate) async fn propose(&self, command: Command) -> Result<Response, ControlError> {
        let in_force = self.registry().feature_level;
        let is_in_force = measure(&command).level.require(in_force);
        is_in_force.map_err(|refusal| ControlError::Unavailable { reason: refusal.to_string() })?;
        let bytes = command.encode_at(in_force);
        let until = Instant::now() + self.wait;
        let mut is_unknown = false;
        loop {
            // failed-sync-is-final: the group has stopped here, and waiting does not help.
            if let Some(reason) = self.group.disk_failure() {
                let reason = format!("the disk of this node has failed: {reason}");
                return Err(if is_unknown { ControlError::Unknown } else { ControlError::Unavailable { reason } });
            }
            let error = match self.attempt(bytes.clone(), until).await {
                Ok(bytes) => {
                    return Response::decode(&bytes)
                        .map_err(|error| ControlError::Damaged { reason: error.to_string() });
                }
                Err(error) => error,
            };
            is_unknown |= matches!(error, ControlError::Unknown);
            let again = matches!(error, ControlError::Unknown | ControlError::NotLeader { .. });
            if !again || Instant::now() + ATTEMPT_PAUSE >= until {
                return Err(if is_unknown { ControlError::Unknown } else { error });
            }
            tokio::time::sleep(ATTEMPT_PAUSE).await;
        }
    }

    /// Makes one attempt. Proposes the command locally if this node leads or no leader is known. Otherwise forwards it
    /// to the leader.
    async fn attempt(&self, command: Bytes, until: Instant) -> Result<Bytes, ControlError> {
        let Leadership { leader, serving, .. } = *self.leadership.borrow();
        let reply = if serving || leader.is_none() {
            let reply = tokio::time::timeout_at(until, self.group.propose(command)).await;
            reply.unwrap_or(Err(ProposeError::Unknown))
        } else {
            self.forward(command, until).await?
        };
        // Invalidate even if the outcome is unknown, because the command may have been applied.
        self.cache.invalidate();
        reply.map_err(|error| match error {
            ProposeError::NotLeader { leader } => ControlError::NotLeader { leader },
            ProposeError::Busy => ControlError::Unavailable { reason: "too many commands are in flight".to_owned() },
            ProposeError::Stopped => ControlError::Stopped,
            ProposeError::Unknown => ControlError::Unknown,
        })
    }

    async fn forward(&self, command: Bytes, until: Instant) -> Result<Result<Bytes, ProposeError>, ControlError> {
        let left = until.saturating_duration_since(Instant::now());
        let reply = match self.route.forward(command, ATTEMPT_DEADLINE.min(left)).await {
            Ok(reply) => reply,
            Err(ForwardError::NoLeader) => return Ok(Err(ProposeError::NotLeader { leader: None })),
            Err(ForwardError::Unknown { node, reason }) => {
                tracing::debug!(%node, reason, "a command to the control group has no reply");
                return Ok(Err(ProposeError::Unknown));
            }
        };
        let responded = decode_forwarded::<Result<Vec<u8>, ProposeError>>(&reply.body)
            .map_err(|reason| ControlError::Damaged { reason })?;
        if responded.is_ok() {
            let left = until.saturating_duration_since(Instant::now());
            let applied = self.route.applied(reply.index, left).await;
            applied.map_err(|error| ControlError::Unavailable { reason: error.to_string() })?;
        }
        Ok(responded.map(Bytes::from))
    }

    /// Proposes a command whose response is a volume's record.
    pub(crate) async fn propose_volume(&self, command: Command) -> Result<VolumeRecord, ControlError> {
        match self.propose(command).await? {
            Response::Volume(record) => Ok(record),
            other => Err(unexpected_response(other)),
        }
    }

    /// Builds a command with a new stamp and proposes it. Retries with a later stamp if the stamp is at or below the
    /// registry's closed timestamp.
    pub(crate) async fn propose_stamped(
        &self,
        command: impl Fn(Timestamp) -> Command,
    ) -> Result<VolumeRecord, ControlError> {
        let mut above = Timestamp::ZERO;
        for _ in 0..STAMP_ATTEMPTS_MAX {
            let stamp = self.stamp().await?;
            match self.propose(command(stamp)).await? {
                Response::Volume(record) => return Ok(record),
                Response::Refused(Refusal::Restamp { above: closed }) => {
                    self.clock.observe(closed);
                    above = closed;
                }
                other => return Err(unexpected_response(other)),
            }
        }
        Err(ControlError::Clock { reason: format!("no stamp above {above} after {STAMP_ATTEMPTS_MAX} attempts") })
    }

    #[boxed]
    pub(crate) async fn stamp(&self) -> Result<Timestamp, ControlError> {
        match tokio::time::timeout(self.wait, self.clock.next_waiting()).await {
            Ok(Ok(stamp)) => Ok(stamp),
            Ok(Err(error)) => Err(ControlError::Clock { reason: error.to_string() }),
            Err(_) => Err(ControlError::Clock { reason: "the wait for a stamp took too long".to_owned() }),
        }
    }

    /// Whether a leader accepts commands, as far as this node knows.
    pub(crate) fn is_led(&self) -> bool {
        let Leadership { leader, serving, .. } = *self.leadership.borrow();
        serving || leader.is_some_and(|leader| leader != self.node)
    }

    /// Waits until the group has a leader, either this node or another one.
    pub(crate) async fn led(&self, wait: Duration) -> Result<(), ControlError> {
        let (mut leadership, node) = (self.leadership.clone(), self.node);
        let is_led = |now: &Leadership| now.serving || now.leader.is_some_and(|leader| leader != node);
        let waited = tokio::time::timeout(wait, leadership.wait_for(is_led)).await;
        match waited {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(ControlError::Stopped),
            Err(_) => Err(ControlError::Unavailable { reason: "no leader was elected in time".to_owned() }),
        }
    }
}

/// Handles commands that other nodes forward to the leader. The reply is the same as for a local command. If this node
/// no longer leads, it reports that and does not forward the command again.
struct CommandsOfOthers {
    group: Group,
    understood: FeatureLevel,
    wait: Duration,
}

#[boxed]
impl ForwardHandler for CommandsOfOthers {
    async fn handle(&self, body: Bytes) -> Result<Bytes, String> {
        Command::decode(&body, self.understood).map_err(|error| error.to_string())?;
        let reply = tokio::time::timeout(self.wait, self.group.propose(body)).await;
        let reply = reply.unwrap_or(Err(ProposeError::Unknown));
        Ok(encode_forwarded(&reply.map(|bytes| bytes.to_vec())))
    }
}

/// The point at which a cached value was read: the applied index, and the number of replies to this node's commands so
/// far.
type Moment = (u64, u64);

struct RegistryCache {
    group: Group,
    changes: Arc<Changes>,
    applied: watch::Receiver<u64>,
    responded: AtomicU64,
    cached: Mutex<(Moment, Arc<Registry>)>,
}

impl RegistryCache {
    /// # Errors
    /// `RowError` when the rows can't be read.
    fn new(group: Group, changes: Arc<Changes>) -> Result<Self, RowError> {
        let applied = group.applied();
        let moment = (*applied.borrow(), 0);
        let registry = Arc::new(Registry::load(&group.view())?);
        let (responded, cached) = (AtomicU64::new(0), Mutex::new((moment, registry)));
        Ok(Self { group, changes, applied, responded, cached })
    }

    /// Call this when this node receives the reply to a command, so that the next `get` shows the command's effect.
    fn invalidate(&self) {
        self.responded.fetch_add(1, Ordering::AcqRel);
    }

    fn get(&self) -> Arc<Registry> {
        // The `Moment` is read before the view, so the value may be newer than its `Moment`, but never older.
        let moment = (*self.applied.borrow(), self.responded.load(Ordering::Acquire));
        let mut cached = self.cached.lock();
        if cached.0 != moment {
            match refresh(&mut cached.1, &self.changes, &self.group.view()) {
                Ok(()) => cached.0 = moment,
                // The group will stop when it next applies a command that reads the damaged row. Until then, the last
                // good value is used.
                Err(error) => tracing::error!(%error, "the control group's rows can't be read"),
            }
        }
        cached.1.clone()
    }
}
