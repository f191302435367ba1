//! `meridian secrets list` and `secrets rotate`. The steps are in `meridian_admin_client::rotation`.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use meridian_admin_api::{AdminApi, NodeRef, SecretKind, SecretsListing};
use meridian_admin_client::AdminClient;
use meridian_admin_client::rotation::Rotation;
use meridian_server::UsageError;
use meridian_server::config::NodeConfig;
use meridian_server::private_files::write_atomically;
use meridian_server::secrets::admin_key_in_files;
use meridian_server::secrets::pki::{Authority, Validity};
use meridian_server::setup::new_node::write_certificate;
use meridian_server::setup::read_ready;

use crate::arguments::ConnectionArgs;
use crate::arguments::secrets::{RotateArgs, RotateCommand, SecretsCommand};
use crate::client::{find_ready, ready_path, with_keys};
use crate::output::{Table, remark, show, table};

/// What to do about the secrets on the disks of a node or datacenter that is no longer part of the cluster.
pub(super) fn advise_rotation(name: &str) {
    remark(format!(
        "the disks of {name} hold the administrator's keys, the gossip key and the cluster key; unless you erase these \
         disks, run `meridian secrets rotate all` after the removal, and replace the access keys of users"
    ));
}

pub async fn secrets(connection: &ConnectionArgs, command: SecretsCommand) -> Result<ExitCode> {
    match command {
        SecretsCommand::ShowAdmin { config } => {
            let (access_key, secret_key) = admin_key_in_files(&NodeConfig::load(&config)?)?;
            let keys = serde_json::json!({ "access_key": access_key, "secret_key": secret_key });
            show(connection, &keys, || format!("MERIDIAN_ACCESS_KEY={access_key}\nMERIDIAN_SECRET_KEY={secret_key}"))
        }
        SecretsCommand::List => {
            let listing = connection.client()?.secrets().await?;
            show(connection, &listing, || format!("{}\n\n{}", rows_of(&listing), certificates(&listing)))
        }
        SecretsCommand::Rotate(command) => rotate(connection, &command).await,
    }
}

fn through<'a>(admin: &'a AdminClient, args: &'a RotateArgs) -> Rotation<'a> {
    let secret_key = &admin.api().signer().credentials().secret_key;
    Rotation { admin, secret_key, without: &args.without, wait: args.wait, remark: &|text| remark(text) }
}

async fn rotate(connection: &ConnectionArgs, command: &RotateCommand) -> Result<ExitCode> {
    let (RotateCommand::All { args }
    | RotateCommand::ClusterKey { args, .. }
    | RotateCommand::Gossip { args, .. }
    | RotateCommand::Certificates { args, .. }
    | RotateCommand::Admin { args, .. }) = command;
    let mut client = connection.client()?;
    let (rotation, listing) = (through(&client, args), client.secrets().await?);
    if let Some(name) = args.without.iter().find(|name| listing.nodes.iter().all(|node| node.node != **name)) {
        bail!(UsageError(format!("--without {name}: there is no such node")));
    }
    if args.dry_run {
        let missing = rotation.silent(&listing);
        let members = listing.nodes.iter().filter(|node| !args.without.contains(&node.node)).count();
        show(connection, &serde_json::json!({ "missing": missing }), || match missing.is_empty() {
            true => format!("all {members} nodes can take part"),
            false => format!("missing: {}; start them, or name them with --without", missing.join(", ")),
        })?;
        return Ok(ExitCode::from(u8::from(!missing.is_empty())));
    }
    match *command {
        RotateCommand::ClusterKey { retire: true, end_sessions, .. } => {
            rotation.retire_cluster_key(end_sessions).await?
        }
        RotateCommand::ClusterKey { .. } => rotation.rotate(SecretKind::ClusterKey).await?,
        RotateCommand::Gossip { retire, .. } => {
            rotation.rotate(SecretKind::Gossip).await?;
            if retire {
                rotation.retire(SecretKind::Gossip).await?;
            }
        }
        RotateCommand::Admin { overlap, .. } => client = rotate_admin(connection, &client, args, overlap).await?,
        RotateCommand::All { .. } => {
            // The administrator's keys come first, because they work from outside.
            client = rotate_admin(connection, &client, args, Duration::ZERO).await?;
            let rotation = through(&client, args);
            rotation.rotate(SecretKind::Gossip).await?;
            rotation.retire(SecretKind::Gossip).await?;
            rotation.rotate(SecretKind::ClusterKey).await?;
            remark("back up `data/secrets` of one node");
        }
        RotateCommand::Certificates { ref dir, new_ca, retire, days, .. } => {
            renew(rotation, &directory(connection, dir.clone())?, new_ca, retire, days).await?;
        }
    }
    show(connection, &client.secrets().await?, || "done; `meridian secrets list` shows all versions")
}

/// Returns a client with the new keys.
async fn rotate_admin(
    connection: &ConnectionArgs,
    client: &AdminClient,
    args: &RotateArgs,
    overlap: Duration,
) -> Result<AdminClient> {
    let (version, keys) = through(client, args).distribute(SecretKind::Admin).await?;
    let (access_key, secret_key) = keys.context("the node's response contains no keys")?;
    keep_admin(connection, &access_key, &secret_key)?;
    let client = with_keys(client, access_key, secret_key);
    through(&client, args).switch(SecretKind::Admin, &version, Some(overlap)).await?;
    if !args.without.is_empty() {
        remark(format!("the old keys still work at {} until the change arrives", args.without.join(", ")));
    }
    Ok(client)
}

/// Writes the administrator's new keys to the ready file (`ready.json`, from which commands read the cluster's
/// endpoints and keys). Prints the keys if there is no ready file.
fn keep_admin(connection: &ConnectionArgs, access_key: &str, secret_key: &str) -> Result<()> {
    match ready_file(connection)? {
        Some(file) => {
            let mut ready = read_ready(&file)?;
            (ready.access_key, ready.secret_key) = (access_key.to_owned(), secret_key.to_owned());
            write_atomically(&file, &serde_json::to_vec_pretty(&ready)?)?;
            remark(format!("{} has the new keys; update all other copies of this file", file.display()));
        }
        None => remark(format!("access key  {access_key}\nsecret key  {secret_key}")),
    }
    Ok(())
}

/// Replaces the certificates of all nodes, and revokes the old ones. With `new_ca`, also replaces the CA.
async fn renew(rotation: Rotation<'_>, directory: &Path, new_ca: bool, retire: bool, days: u32) -> Result<()> {
    let ca = CaDirectory::open(directory, if new_ca { "ca.pem" } else { "ca.key" })?;
    rotation.gather().await?;
    if new_ca {
        let trusted = ca.prepare_next()?;
        let proof = ca.authority().and_then(|present| present.endorse(&trusted)).ok();
        let endorsement = proof.map(|proof| (proof.certificate_pem, proof.key_pem));
        rotation.install(&trusted, endorsement, None).await?;
        ca.take_next(&trusted)?;
    }
    let authority = ca.authority()?;
    // The new certificates must be the newest ones, even if this machine's clock is behind.
    let nodes = rotation.admin.secrets().await?.nodes;
    let newest = nodes.iter().filter_map(|node| node.certificate_issued_unix_ms).max().unwrap_or(0);
    let mut validity = Validity::from_now(days);
    validity.issued_unix_ms = validity.issued_unix_ms.max(newest.saturating_add(1));
    let sign = |at: &NodeRef, key| authority.sign(&at.node.parse()?, &at.datacenter.parse()?, key, validity);
    rotation.install(authority.certificate_pem(), None, Some(&sign)).await?;
    if retire {
        let present = ca.present()?;
        rotation.install(&present, None, None).await?;
        ca.trust(&present)?;
    }
    // A node that loses its data directory falls back to the files in `tls`, which are about to be revoked.
    let authority = ca.authority()?;
    for node in &nodes {
        let home = directory.join(&node.datacenter).join(&node.node);
        if home.join("tls").is_dir() {
            write_certificate(&authority, &home, &node.node, &node.datacenter, validity)?;
        }
    }
    let without = nodes.into_iter().filter(|node| rotation.without.contains(&node.node));
    let without = without.map(|node| NodeRef { datacenter: node.datacenter, node: node.node }).collect();
    match rotation.revoke(validity.issued_unix_ms, without).await {
        // Retiring the CA has already locked the old certificates out.
        Err(error) if new_ca && retire => tracing::debug!(%error, "no revocation was stored"),
        revoked => revoked?,
    }
    remark(format!(
        "a node that loses its data directory needs its new `tls` from {}\nan old node key could fetch all secrets \
         until now: if one has leaked, rotate the other secrets next",
        directory.display()
    ));
    Ok(())
}

/// The subdirectory `ca` of the directory that `meridian init` created. While one CA replaces another, `ca.pem`
/// contains the certificates of both CAs, and the new certificate comes first.
struct CaDirectory {
    path: PathBuf,
    cluster_name: String,
}

impl CaDirectory {
    fn open(directory: &Path, needed: &str) -> Result<Self> {
        let path = directory.join("ca");
        if !path.join(needed).exists() {
            let directory = directory.display();
            let advice = "run this command in the directory that `meridian init` created, or name it with --dir";
            return Err(UsageError(format!("{directory} has no ca/{needed}; {advice}")).into());
        }
        let nodes = meridian_server::setup::node_files(directory)?;
        let node = nodes.iter().find(|file| file.exists()).context("the directory has no node.toml of any node")?;
        let cluster_name = NodeConfig::load(node)?.cluster_name;
        Ok(Self { path, cluster_name })
    }

    fn read(&self, name: &str) -> Result<String> {
        let path = self.path.join(name);
        std::fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))
    }

    fn authority(&self) -> Result<Authority> {
        Authority::load(&self.cluster_name, self.read("ca.pem")?, &self.read("ca.key")?)
    }

    /// Creates the next CA, or reuses one that was created earlier. Returns the certificates that nodes must trust
    /// during the rotation: those of the next CA and of the existing CAs.
    fn prepare_next(&self) -> Result<String> {
        if !self.path.join("next.pem").exists() {
            let next = Authority::create(&self.cluster_name)?;
            write_atomically(&self.path.join("next.key"), next.key_pem().as_bytes())?;
            write_atomically(&self.path.join("next.pem"), next.certificate_pem().as_bytes())?;
        }
        let (next, known) = (self.read("next.pem")?, self.read("ca.pem")?);
        Ok(if known.contains(next.trim()) { known } else { format!("{next}{known}") })
    }

    /// Makes the next CA the current one.
    fn take_next(&self, trusted: &str) -> Result<()> {
        // Trust the new certificate before replacing the key. Then `ca.key` belongs to a trusted certificate even if
        // the command is interrupted.
        self.trust(trusted)?;
        write_atomically(&self.path.join("ca.key"), self.read("next.key")?.as_bytes())?;
        std::fs::remove_file(self.path.join("next.pem")).context("finish the CA rotation")?;
        std::fs::remove_file(self.path.join("next.key")).context("finish the CA rotation")
    }

    /// Returns only the certificate of the current CA, which is the first one in `ca.pem`.
    fn present(&self) -> Result<String> {
        first_certificate(&self.read("ca.pem")?)
    }

    /// Writes the CA certificates `trusted` to `ca.pem`, so that new nodes trust them. Also adds the first certificate
    /// to the ready file, so that clients trust that CA. The ready file keeps its old CAs, because those CAs signed the
    /// certificates that the nodes present to clients.
    fn trust(&self, trusted: &str) -> Result<()> {
        write_atomically(&self.path.join("ca.pem"), trusted.as_bytes())?;
        let ready_file = self.path.with_file_name("ready.json");
        let mut ready = find_ready(Some(&ready_file))?;
        let present = first_certificate(trusted)?;
        match &mut ready.ca_pem {
            Some(known) if !known.contains(present.trim()) => *known = format!("{present}{known}"),
            _ => return Ok(()),
        }
        write_atomically(&ready_file, &serde_json::to_vec_pretty(&ready)?)
    }
}

fn first_certificate(pem: &str) -> Result<String> {
    const END: &str = "-----END CERTIFICATE-----";
    let (first, _) = pem.split_once(END).context("ca.pem has no certificate")?;
    Ok(format!("{first}{END}\n"))
}

/// The ready file that the command uses; `None` if only an endpoint is given.
fn ready_file(connection: &ConnectionArgs) -> Result<Option<PathBuf>> {
    match (&connection.ready_file, &connection.endpoint) {
        (None, Some(_)) => Ok(None),
        (named, _) => ready_path(named.as_deref()).map(Some),
    }
}

/// The directory with the CA key.
fn directory(connection: &ConnectionArgs, given: Option<PathBuf>) -> Result<PathBuf> {
    let beside = ready_file(connection)?.as_deref().and_then(Path::parent).map(Path::to_owned);
    Ok(given.or(beside).unwrap_or_else(|| PathBuf::from(".")))
}

fn rows_of(listing: &SecretsListing) -> Table {
    let mut rows = table(&["SECRET", "VERSION", "STATE", "SINCE", "ENDS", "MISSING ON"]);
    for known in &listing.versions {
        let kind = match known.kind {
            SecretKind::ClusterKey => "cluster-key",
            SecretKind::Gossip => "gossip",
            SecretKind::Admin => "admin",
            SecretKind::Revocation => "revocation",
        };
        let since = known.used_since_unix_ms.or(known.created_unix_ms).map_or_else(String::new, day_and_time);
        let ends = known.ends_unix_ms.map_or_else(String::new, day_and_time);
        let missing = known.missing.join(", ");
        rows.add_row(vec![kind.to_owned(), known.version.clone(), known.state.clone(), since, ends, missing]);
    }
    rows
}

fn certificates(listing: &SecretsListing) -> Table {
    let mut rows = table(&["NODE", "DATACENTER", "CERTIFICATE EXPIRES", "PROBLEM"]);
    for node in &listing.nodes {
        let expires = node.certificate_expires_unix_ms.map_or_else(|| "?".to_owned(), day_and_time);
        let problem = node.problem.clone().unwrap_or_default();
        rows.add_row(vec![node.node.clone(), node.datacenter.clone(), expires, problem]);
    }
    rows
}

fn day_and_time(unix_ms: u64) -> String {
    let time = i64::try_from(unix_ms).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    time.map_or_else(|| "?".to_owned(), |time| time.strftime("%Y-%m-%d %H:%M UTC").to_string())
}
