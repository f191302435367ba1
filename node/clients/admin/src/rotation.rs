//! Rotates the secrets and the certificates of a cluster.
//!
//! A new version of a secret is first sent to all nodes, and is used only when all nodes have it
//! (secrets-reach-all-first). The state of a rotation is on the nodes, so it can be interrupted and run again.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use meridian_admin_api::{
    AdminApi, NewCertificate, NodeRef, REPORT_CONTEXT, SealedTexts, SecretKind, SecretsListing, SecretsStep,
    StepReport, VersionListing,
};
use meridian_sigv4::{Purpose, SecretKey};
use meridian_types::short_duration;
use tokio::time::Instant;

use crate::Remark;

const POLL: Duration = Duration::from_millis(500);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of certificates in one request, because the size of a request is limited.
const CERTIFICATES_IN_STEP: usize = 16;
/// Maximum number of attempts to install a certificate. An attempt fails if the node restarts, because the private key
/// that the node generated for the certificate is lost in the restart.
const ATTEMPTS_MAX: usize = 3;

/// Issues the certificate, in PEM form, for a node and its public key.
pub type Signer<'a> = &'a (dyn Fn(&NodeRef, Vec<u8>) -> Result<String> + Sync);

/// Each method fails if a call fails, or if a node does not take part in time.
#[derive(Clone, Copy)]
pub struct Rotation<'a> {
    pub admin: &'a dyn AdminApi,
    /// The key with which `admin` signs. The responses are sealed under it.
    pub secret_key: &'a SecretKey,
    /// The names of the nodes that are left out.
    pub without: &'a [String],
    /// How long one step waits for the nodes.
    pub wait: Duration,
    pub remark: Remark<'a>,
}

impl Rotation<'_> {
    /// The nodes that do not respond, and are not left out.
    pub fn silent(&self, listing: &SecretsListing) -> Vec<String> {
        let silent = listing.nodes.iter().filter(|node| node.problem.is_some() && !self.without.contains(&node.node));
        silent.map(|node| node.node.clone()).collect()
    }

    /// Returns when all nodes respond.
    pub async fn gather(&self) -> Result<()> {
        self.wait_for("a response", |listing| self.silent(listing)).await
    }

    /// Gives all nodes a new version, and then switches to it. For the administrator's keys, use `distribute`, keep the
    /// new keys, and `switch` with them.
    pub async fn rotate(&self, kind: SecretKind) -> Result<()> {
        self.switch(kind, &self.distribute(kind).await?.0, None).await
    }

    /// Returns a new version when all nodes have it. The administrator's version comes with its access key and its
    /// secret key.
    pub async fn distribute(&self, kind: SecretKind) -> Result<(String, Option<(String, String)>)> {
        let created = self.step(&SecretsStep::Create { kind }).await?;
        let version = created.version.context("the node's response contains no version")?;
        let unknown = || vec!["the node that was called".to_owned()];
        let missing = |listing: &SecretsListing| find(listing, kind, &version).map_or_else(unknown, |it| it.missing);
        self.wait_for("the new version", missing).await?;
        Ok((version, created.admin))
    }

    /// Returns when all nodes use a version that `distribute` has returned. The others expire after `overlap`.
    pub async fn switch(&self, kind: SecretKind, version: &str, overlap: Option<Duration>) -> Result<()> {
        let others_end_after_ms = overlap.map(|overlap| overlap.as_millis() as u64);
        self.step(&SecretsStep::Use { kind, version: version.to_owned(), others_end_after_ms }).await?;
        let behind = |listing: &SecretsListing| find(listing, kind, version).map_or_else(Vec::new, |it| it.unused_by);
        self.wait_for("the version switch", behind).await
    }

    /// Expires all versions except the one in use.
    pub async fn retire(&self, kind: SecretKind) -> Result<()> {
        let listing = self.admin.secrets().await?;
        let in_use = listing.versions.iter().find(|known| known.kind == kind && known.state == "used");
        let version = in_use.context("the node reports no version in use")?.version.clone();
        self.step(&SecretsStep::Use { kind, version, others_end_after_ms: Some(0) }).await.map(drop)
    }

    /// Removes the oldest cluster key once nothing is encrypted under it. Reports the progress of the search for data
    /// that still uses the key.
    pub async fn retire_cluster_key(&self, end_sessions: bool) -> Result<()> {
        let (begun, mut printed) = (Instant::now(), Instant::now());
        loop {
            let report = self.step(&SecretsStep::Retire { end_sessions }).await?;
            if report.version.is_some() {
                return Ok(());
            }
            let partitions: u32 = report.sealed.values().map(|found| u32::from(found.partitions)).sum();
            let searched: u32 = report.sealed.values().map(|found| u32::from(found.partitions_searched)).sum();
            let is_waiting = searched < partitions || (begun.elapsed() < self.wait && !has_objects(&report.sealed));
            if !is_waiting {
                bail!("{}", left_under(&report.sealed));
            }
            if printed.elapsed() >= PROGRESS_INTERVAL {
                printed = Instant::now();
                let elapsed_ms = begun.elapsed().as_millis() as u64;
                let left = elapsed_ms * u64::from(partitions - searched) / u64::from(searched.max(1));
                (self.remark)(format!(
                    "searched {searched} of {partitions} partitions for data encrypted under the old key, about {} \
                     left",
                    short_duration(left)
                ));
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Installs the trusted CA certificates on the nodes. With a `signer`, also issues a new certificate to each node.
    pub async fn install(
        &self,
        trusted: &str,
        endorsement: Option<(String, String)>,
        signer: Option<Signer<'_>>,
    ) -> Result<()> {
        let mut left = self.members().await?;
        let mut problems = Vec::new();
        for _ in 0..ATTEMPTS_MAX {
            problems.clear();
            for nodes in left.chunks(CERTIFICATES_IN_STEP) {
                let certificates = match signer {
                    None => {
                        nodes.iter().map(|node| NewCertificate { place: node.clone(), certificate_pem: None }).collect()
                    }
                    Some(signer) => {
                        let made = self.step(&SecretsStep::NextKeys { nodes: nodes.to_vec() }).await?;
                        problems.extend(made.problems);
                        made.keys.into_iter().map(|made| sign(signer, made.0, &made.1)).collect::<Result<_>>()?
                    }
                };
                let (authorities_pem, endorsement) = (trusted.to_owned(), endorsement.clone());
                let installed = self.step(&SecretsStep::Install { authorities_pem, certificates, endorsement }).await?;
                problems.extend(installed.problems);
            }
            if problems.is_empty() {
                return Ok(());
            }
            left = problems.iter().map(|(node, _)| node.clone()).collect();
            tokio::time::sleep(POLL).await;
        }
        let problems: Vec<String> = problems.iter().map(|(at, reason)| format!("{}: {reason}", at.node)).collect();
        bail!(
            "the certificates could not be installed on these nodes; run the command again when the nodes are up\n{}",
            problems.join("\n")
        )
    }

    /// Makes all nodes refuse the certificates that were issued before a time, except those of the nodes `without`.
    pub async fn revoke(&self, issued_before_unix_ms: u64, without: Vec<NodeRef>) -> Result<()> {
        let spared: Vec<String> = without.iter().map(|left| left.node.clone()).collect();
        let report = self.step(&SecretsStep::Revoke { issued_before_unix_ms, without }).await?;
        if let Some((left, reason)) = report.problems.first() {
            bail!("{}: {reason}; it may still accept the old certificates; run the command again", left.node);
        }
        if !spared.is_empty() {
            (self.remark)(format!(
                "the old certificates of {} stay valid; run the command again when these nodes are up",
                spared.join(", ")
            ));
        }
        Ok(())
    }

    /// The nodes that take part in the rotation: all except those in `without`.
    async fn members(&self) -> Result<Vec<NodeRef>> {
        let nodes = self.admin.secrets().await?.nodes.into_iter().filter(|node| !self.without.contains(&node.node));
        Ok(nodes.map(|node| NodeRef { datacenter: node.datacenter, node: node.node }).collect())
    }

    /// Polls the listing until `missing` returns no nodes. The nodes in `without` are ignored. `what` describes
    /// the awaited event in messages.
    async fn wait_for(&self, what: &str, missing: impl Fn(&SecretsListing) -> Vec<String>) -> Result<()> {
        let (begun, mut printed) = (Instant::now(), Instant::now());
        loop {
            let mut missing = missing(&self.admin.secrets().await?);
            missing.retain(|name| !self.without.contains(name));
            if missing.is_empty() {
                return Ok(());
            }
            let names = missing.join(", ");
            if begun.elapsed() >= self.wait {
                bail!(
                    "{names}: still waiting for {what} after {}; start these nodes and run the command again, or name \
                     the stopped nodes with --without",
                    short_duration(self.wait.as_millis() as u64)
                );
            }
            if printed.elapsed() >= PROGRESS_INTERVAL {
                printed = Instant::now();
                (self.remark)(format!("waiting for {names}: {what}"));
            }
            tokio::time::sleep(POLL).await;
        }
    }

    async fn step(&self, step: &SecretsStep) -> Result<StepReport> {
        let sealed = hex::decode(self.admin.change_secrets(step).await?.sealed).context("read a sealed response")?;
        let opened = self.secret_key.sealer().open(Purpose::Response, REPORT_CONTEXT, &sealed);
        Ok(serde_json::from_slice(&opened.context("open a sealed response")?)?)
    }
}

fn find(listing: &SecretsListing, kind: SecretKind, version: &str) -> Option<VersionListing> {
    listing.versions.iter().find(|known| known.kind == kind && known.version == version).cloned()
}

fn sign(signer: Signer<'_>, node: NodeRef, public_key: &str) -> Result<NewCertificate> {
    let certificate = signer(&node, hex::decode(public_key).context("read a node's public key")?)?;
    Ok(NewCertificate { place: node, certificate_pem: Some(certificate) })
}

fn has_objects(sealed: &BTreeMap<String, SealedTexts>) -> bool {
    sealed.values().any(|found| found.objects > 0)
}

/// Why a key can't be retired, and what to do.
fn left_under(sealed: &BTreeMap<String, SealedTexts>) -> String {
    let left = sealed.iter().filter(|(_, found)| !found.is_clear());
    let lines = left.map(|(datacenter, found)| {
        let SealedTexts { objects, superseded, access_keys, example, .. } = found;
        let example = example.as_ref().map_or_else(String::new, |example| format!(" such as {example}"));
        format!(
            "{datacenter}: {objects} objects and uploads{example}, {superseded} replaced versions, {access_keys} \
             access keys"
        )
    });
    let advice = match has_objects(sealed) {
        true => {
            "copy these objects onto themselves (`aws s3 cp` with the same source and target), delete their old \
             versions"
        }
        false => {
            "replaced versions are removed when all datacenters have their successors; writes that lost a conflict \
             (`meridian replication conflicts`) are removed after a week, or with their objects; wait until they are \
             removed"
        }
    };
    let lines: Vec<String> = lines.collect();
    let history = "snapshots, forks and windows keep replaced versions until they end; `meridian status` lists them";
    format!(
        "the oldest cluster key is still needed\n{}\n{history}\n{advice}, and run the command again",
        lines.join("\n")
    )
}
