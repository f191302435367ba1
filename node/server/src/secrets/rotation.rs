//! The server side of `meridian secrets rotate`. The node that receives a request performs one step of the rotation, or
//! lists all versions of the secrets.
//!
//! The command decides when to run the next step. This decision depends only on the listing, which shows for each
//! version which nodes have it and which nodes use it. So running the command again continues an interrupted rotation.

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail};
use meridian_admin_api::{
    NodeRef, NodeSecrets, REPORT_CONTEXT, SealedReport, SealedTexts, SecretKind, SecretsListing, SecretsStep,
    StepReport, VersionListing,
};
use meridian_env::{Clock, SystemClock, entropy};
use meridian_object::SESSION_MS_MAX;
use meridian_sigv4::{NONCE_LENGTH, Purpose, SecretKey};
use meridian_types::short_duration;
use meridian_wire::Revocation;
use meridian_wire::tls::server_name;

use crate::secrets::exchange::{NodeState, Responses, SecretExchange};
use crate::secrets::versions::{RotatedSecret, Versions};

/// The longest time that the nodes need, during a rotation, to switch to the new version.
const SWITCH_MS_MAX: u64 = 60_000;
const KINDS: [SecretKind; 3] = [SecretKind::ClusterKey, SecretKind::Gossip, SecretKind::Admin];

/// Lists every version of every secret, and reports which nodes do not have that version or do not use it yet.
pub async fn list(exchange: &SecretExchange) -> SecretsListing {
    let responses = exchange.exchange_all().await;
    let (own, now) = (exchange.keeper().versions(), SystemClock::new().wall().unix_ms());
    let versions = KINDS.into_iter().flat_map(|kind| {
        let mut all: Vec<u32> = std::iter::once(0).chain(own.later(kind).map(|secret| secret.version)).collect();
        all.sort_by_key(|version| own.get(kind, *version).map_or(0, |secret| secret.created_unix_ms));
        all.into_iter().map(move |version| (kind, version))
    });
    let versions = versions.map(|version| version_listing(&own, &responses, version, now)).collect();
    let nodes = responses.iter().map(|(target, response)| NodeSecrets {
        node: target.node.clone(),
        datacenter: target.datacenter.clone(),
        problem: response.as_ref().err().cloned(),
        certificate_expires_unix_ms: response.as_ref().ok().and_then(|state| state.certificate_expires_unix_ms),
        certificate_issued_unix_ms: response
            .as_ref()
            .ok()
            .map(|state| state.certificate_issued_unix_ms)
            .filter(|issued| *issued > 0),
    });
    SecretsListing { versions, nodes: nodes.collect() }
}

fn version_listing(
    own: &Versions,
    responses: &Responses<NodeState>,
    (kind, version): (SecretKind, u32),
    now_unix_ms: u64,
) -> VersionListing {
    let known = own.get(kind, version).filter(|_| version != 0);
    let (in_use, ends_unix_ms) = (own.in_use(kind), own.ends_unix_ms(kind, version));
    let state = match ends_unix_ms {
        _ if version == in_use => "used",
        Some(ends) if ends <= now_unix_ms => "ended",
        _ if known.is_some_and(|secret| secret.used_since_unix_ms.is_none()) => "new",
        _ => "accepted",
    };
    let without = |has: &dyn Fn(&Versions) -> bool| -> Vec<String> {
        let without =
            responses.iter().filter(|(_, response)| !response.as_ref().is_ok_and(|state| has(&state.versions)));
        without.map(|(target, _)| target.node.clone()).collect()
    };
    VersionListing {
        kind,
        version: format!("{version:08x}"),
        state: state.to_owned(),
        created_unix_ms: known.map(|secret| secret.created_unix_ms),
        used_since_unix_ms: known.and_then(|secret| secret.used_since_unix_ms),
        ends_unix_ms,
        missing: without(&|versions| version == 0 || versions.get(kind, version).is_some()),
        unused_by: if version == in_use { without(&|versions| versions.in_use(kind) == version) } else { Vec::new() },
    }
}

/// Performs a step. `write_ms_max` is the longest time that a write takes.
///
/// # Errors
/// If the step is refused. The error explains why.
pub async fn change(
    exchange: &SecretExchange,
    write_ms_max: u64,
    step: SecretsStep,
    signed_with: &SecretKey,
) -> Result<SealedReport> {
    let report = match step {
        SecretsStep::Create { kind } | SecretsStep::Use { kind, .. } if !KINDS.contains(&kind) => {
            bail!("a revocation has no versions: use the step `revoke`");
        }
        SecretsStep::Revoke { issued_before_unix_ms, without } => {
            revoke(exchange, issued_before_unix_ms, &without).await?
        }
        SecretsStep::Create { kind } => create(exchange, kind).await?,
        SecretsStep::Use { kind, version, others_end_after_ms } => {
            let version = u32::from_str_radix(&version, 16).context("a version has 8 hex digits")?;
            let now = SystemClock::new().wall().unix_ms();
            if kind == SecretKind::ClusterKey && others_end_after_ms.is_some() {
                bail!("a cluster key can't expire while it encrypts data: use the step `retire`");
            }
            let others_end = others_end_after_ms.map(|after| now.saturating_add(after));
            if exchange.keeper().versions().get(kind, version).is_none_or(|_| version == 0) {
                bail!("there is no version {version:08x}");
            }
            store(exchange, move |versions| versions.use_version(kind, version, now, others_end)).await?;
            exchange.exchange_all().await;
            StepReport::default()
        }
        SecretsStep::NextKeys { nodes } => {
            let mut report = StepReport::default();
            for (target, response) in exchange.next_keys(nodes).await {
                match response {
                    Ok(key) => report.keys.push((target, hex::encode(key))),
                    Err(reason) => report.problems.push((target, reason)),
                }
            }
            report
        }
        SecretsStep::Install { authorities_pem, certificates, endorsement } => {
            exchange.check_endorsed(&authorities_pem, endorsement.as_ref())?;
            let certificates = certificates.into_iter().map(|new| (new.place, new.certificate_pem.unwrap_or_default()));
            let responses = exchange.install(&authorities_pem, &certificates.collect()).await;
            let problems: Vec<(NodeRef, String)> =
                responses.into_iter().filter_map(|(target, response)| Some((target, response.err()?))).collect();
            StepReport { problems, ..StepReport::default() }
        }
        SecretsStep::Retire { end_sessions } => retire(exchange, write_ms_max, end_sessions).await?,
    };
    let mut nonce = [0; NONCE_LENGTH];
    entropy::fill(&mut nonce);
    let report = serde_json::to_vec(&report)?;
    let sealed = signed_with.sealer().seal(Purpose::Response, REPORT_CONTEXT, &report, nonce);
    Ok(SealedReport { sealed: hex::encode(sealed) })
}

/// Creates a new version, or reuses a pending one (created but not yet in use). The exception is the administrator's
/// key. It may be rotated to lock a person out, and that person may have created the pending key. So a pending
/// administrator's key is never reused.
async fn create(exchange: &SecretExchange, kind: SecretKind) -> Result<StepReport> {
    // Query the other nodes first, because one of them may have a pending version.
    exchange.exchange_all().await;
    let pending = exchange.keeper().versions().pending(kind).filter(|_| kind != SecretKind::Admin);
    let version = match pending {
        Some(version) => version,
        None => {
            let secret = new_secret(kind);
            let version = secret.version;
            store(exchange, move |versions| {
                versions.merge([secret]);
            })
            .await?;
            exchange.exchange_all().await;
            version
        }
    };
    let versions = exchange.keeper().versions();
    let secret = versions.get(kind, version).context("the version was just stored")?;
    let admin = secret.value.split_once(':').filter(|_| kind == SecretKind::Admin);
    let admin = admin.map(|(access_key, secret_key)| (access_key.to_owned(), secret_key.to_owned()));
    Ok(StepReport { version: Some(format!("{version:08x}")), admin, ..StepReport::default() })
}

/// Revokes the certificates that were issued before a time, except those of the nodes `without`. The report lists the
/// other nodes that have not stored the revocation.
async fn revoke(exchange: &SecretExchange, issued_before_unix_ms: u64, without: &[NodeRef]) -> Result<StepReport> {
    let is_renewed = |state: &NodeState| state.certificate_issued_unix_ms >= issued_before_unix_ms;
    let locked_out = failing(exchange.exchange_all().await, without, is_renewed, "it has an old certificate");
    if let Some((target, reason)) = locked_out.first() {
        bail!("{}: {reason}; the old certificates stay valid; run the command again", target.node);
    }
    let name =
        |target: &NodeRef| -> Result<String> { Ok(server_name(&target.node.parse()?, &target.datacenter.parse()?)) };
    let revocation = Revocation { issued_before_unix_ms, except: without.iter().map(name).collect::<Result<_>>()? };
    let stored = revocation.clone();
    store(exchange, move |versions| versions.revoke(new_version(), &stored)).await?;
    let has_it = |state: &NodeState| state.versions.revocations().contains(&revocation);
    let problems = failing(exchange.exchange_all().await, without, has_it, "it has not stored the revocation");
    Ok(StepReport { problems, ..StepReport::default() })
}

/// The nodes outside `without` that do not respond, or whose state fails `is_met`. The latter get the reason `unmet`.
fn failing(
    responses: Responses<NodeState>,
    without: &[NodeRef],
    is_met: impl Fn(&NodeState) -> bool,
    unmet: &str,
) -> Vec<(NodeRef, String)> {
    let failing = responses.into_iter().filter_map(|(target, response)| match response {
        _ if without.contains(&target) => None,
        Ok(state) if is_met(&state) => None,
        Ok(_) => Some((target, unmet.to_owned())),
        Err(reason) => Some((target, reason)),
    });
    failing.collect()
}

/// Removes the oldest version of the cluster key if no data is sealed (encrypted) under it any more. If such data
/// exists, the version is kept and the report lists that data.
async fn retire(exchange: &SecretExchange, write_ms_max: u64, end_sessions: bool) -> Result<StepReport> {
    let responses = exchange.exchange_all().await;
    let oldest = exchange.keeper().versions().oldest_cluster_key();
    let (version, replaced_unix_ms) = oldest.context("the cluster key has no older version to retire")?;
    let now_unix_ms = SystemClock::new().wall().unix_ms();
    if let Some(reason) = too_early(replaced_unix_ms, now_unix_ms, write_ms_max, end_sessions) {
        bail!("version {version:08x} of the cluster key {reason}");
    }
    let behind = may_seal_under(&responses, version);
    if !behind.is_empty() {
        bail!(
            "{}: these nodes may still encrypt data under version {version:08x} of the cluster key; that data would \
             become unreadable; start or remove these nodes (`meridian node remove`), and run the command again",
            behind.join(", ")
        );
    }
    let objects = exchange.search().map_err(anyhow::Error::msg)?.objects().clone();
    objects.sealed_texts().reseal_access_keys(version).await?;
    meridian_import::document::reseal_imports(&objects, version).await?;
    let mut sealed = BTreeMap::new();
    for (datacenter, found) in exchange.sealed_texts(version).await {
        match found {
            Ok(found) => sealed.insert(datacenter, found),
            Err(reason) => bail!("datacenter {datacenter}: {reason}; it may have objects that need the key"),
        };
    }
    if !sealed.values().all(SealedTexts::is_clear) {
        return Ok(StepReport { sealed, ..StepReport::default() });
    }
    store(exchange, move |versions| versions.retire_cluster_key(version, now_unix_ms)).await?;
    exchange.exchange_all().await;
    tracing::info!(version = format!("{version:08x}"), "a version of the cluster key was retired");
    Ok(StepReport { version: Some(format!("{version:08x}")), sealed, ..StepReport::default() })
}

/// The nodes that may still encrypt under `version`: those that use it, and those that do not respond. A node that does
/// not respond may have been stopped during the rotation. When such a node starts, it uses the old key until it reaches
/// another node.
fn may_seal_under(responses: &Responses<NodeState>, version: u32) -> Vec<String> {
    let uses_another = |state: &NodeState| state.versions.in_use(SecretKind::ClusterKey) != version;
    let behind = responses.iter().filter(|(_, response)| !response.as_ref().is_ok_and(uses_another));
    behind.map(|(target, _)| target.node.clone()).collect()
}

/// Returns the reason why a version that was replaced at `replaced_unix_ms` can't be retired yet, or `None` if it can.
/// Writes that began under the version may still be in flight, and temporary credentials that were issued under it may
/// still be valid.
fn too_early(replaced_unix_ms: u64, now_unix_ms: u64, write_ms_max: u64, end_sessions: bool) -> Option<String> {
    let replaced_for_ms = now_unix_ms.saturating_sub(replaced_unix_ms);
    let writes_left_ms = (write_ms_max + SWITCH_MS_MAX).saturating_sub(replaced_for_ms);
    let sessions_left_ms = SESSION_MS_MAX.saturating_sub(replaced_for_ms);
    if writes_left_ms > 0 {
        let left = short_duration(writes_left_ms);
        Some(format!("was used by writes that may still be running: run the command again in {left}"))
    } else if sessions_left_ms > 0 && !end_sessions {
        let left = short_duration(sessions_left_ms);
        Some(format!(
            "is needed by temporary credentials: run the command again in {left}, or end them now with --end-sessions"
        ))
    } else {
        None
    }
}

fn new_secret(kind: SecretKind) -> RotatedSecret {
    let value = match kind {
        SecretKind::Admin => {
            format!("MRDN{}:{}", hex::encode_upper(entropy::secret::<8>()), hex::encode(entropy::secret::<20>()))
        }
        _ => hex::encode(entropy::secret::<32>()),
    };
    let (version, created_unix_ms) = (new_version(), SystemClock::new().wall().unix_ms());
    RotatedSecret { kind, version, value, created_unix_ms, used_since_unix_ms: None, ends_unix_ms: None }
}

fn new_version() -> u32 {
    // Avoid 0, which is the version that `meridian init` created.
    u32::from_le_bytes(entropy::secret()).max(1)
}

async fn store(exchange: &SecretExchange, change: impl FnOnce(&mut Versions) + Send + 'static) -> Result<()> {
    let keeper = exchange.keeper().clone();
    meridian_env::spawn_blocking(move || keeper.change(change)).await?.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_retired_only_after_its_writes_and_sessions_have_ended() {
        const HOUR_MS: u64 = 3600 * 1000;
        let too_early = |hours, end_sessions| too_early(5, 5 + hours * HOUR_MS, 24 * HOUR_MS, end_sessions);
        assert!(too_early(24, true).unwrap().contains("in 1m00s"));
        assert!(too_early(25, false).unwrap().contains("--end-sessions"));
        assert_eq!((too_early(25, true), too_early(36, false)), (None, None));
    }

    #[test]
    fn a_key_is_not_retired_while_a_node_may_use_it() {
        let node_ref = |node: &str| NodeRef { node: node.to_owned(), datacenter: "dc-a".to_owned() };
        let state = |versions: Versions| {
            Ok(NodeState { versions, certificate_expires_unix_ms: None, certificate_issued_unix_ms: 0 })
        };
        let secret = new_secret(SecretKind::ClusterKey);
        let new = secret.version;
        let mut rotated = Versions::default();
        rotated.merge([secret]);
        rotated.use_version(SecretKind::ClusterKey, new, 10, None);
        let mut responses =
            BTreeMap::from([(node_ref("a-1"), state(rotated.clone())), (node_ref("a-2"), state(rotated))]);
        assert!(may_seal_under(&responses, 0).is_empty());
        responses.insert(node_ref("a-3"), state(Versions::default()));
        responses.insert(node_ref("a-4"), Err("it does not respond".to_owned()));
        assert_eq!(may_seal_under(&responses, 0), ["a-3", "a-4"]);
    }
}
