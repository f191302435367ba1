//! Proposes commands from this node to the control group, the raft group that manages the datacenter.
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
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use meridian_env::HybridClock;
use meridian_raft::{
    ForwardError, ForwardHandler, Group, Leadership, ProposeError, Route, decode_forwarded, encode_forwarded,
};
use meridian_types::{NodeId, Timestamp};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::registry::RegistryCache;
use crate::{Command, ControlError, Refusal, Response, VolumeRecord};

/// Maximum number of attempts to get a stamp above the registry's closed timestamp. After each refusal, this node
/// advances its clock past that timestamp, so the next attempt fails only if the closed timestamp has advanced again.
const STAMP_ATTEMPTS_MAX: usize = 8;

/// The timeout of one request that is forwarded to the leader. It keeps an unreachable leader from using up the whole
/// configured wait.
const ATTEMPT_DEADLINE: Duration = Duration::from_millis(1500);
/// The pause before the next search for the leader.
const ATTEMPT_PAUSE: Duration = Duration::from_millis(100);

pub(crate) struct Proposing {
    pub(crate) group: Group,
    pub(crate) route: Route,
    pub(crate) clock: Arc<HybridClock>,
    pub(crate) cache: RegistryCache,
    pub(crate) leadership: watch::Receiver<Leadership>,
    pub(crate) node: NodeId,
    pub(crate) wait: Duration,
}

impl Proposing {
    /// Sends a command to the leader, and retries until the deadline if an election is in progress. A refusal is
    /// returned as `Ok(Response::Refused)`, and the caller must handle it.
    pub(crate) async fn propose(&self, command: Command) -> Result<Response, ControlError> {
        let (bytes, until) = (command.encode(), Instant::now() + self.wait);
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

/// Converts a response that the caller did not expect into an error.
pub(crate) fn unexpected_response(response: Response) -> ControlError {
    match response {
        Response::Refused(Refusal::IdsExhausted) => ControlError::IdsExhausted,
        Response::Refused(refusal) => ControlError::Refused(refusal),
        other => ControlError::Damaged { reason: format!("the response to a command was {other:?}") },
    }
}

/// Handles commands that other nodes forward to the leader. The reply is the same as for a local command. If this node
/// no longer leads, it reports that and does not forward the command again.
pub(crate) struct CommandsOfOthers {
    pub(crate) group: Group,
    pub(crate) wait: Duration,
}

#[async_trait]
impl ForwardHandler for CommandsOfOthers {
    async fn handle(&self, body: Bytes) -> Result<Bytes, String> {
        Command::decode(&body).map_err(|error| error.to_string())?;
        let reply = tokio::time::timeout(self.wait, self.group.propose(body)).await;
        let reply = reply.unwrap_or(Err(ProposeError::Unknown));
        Ok(encode_forwarded(&reply.map(|bytes| bytes.to_vec())))
    }
}
