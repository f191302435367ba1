//! The commands for users, groups and buckets.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use meridian_types::CodeChoice;

use crate::arguments::{EventsCommand, parse_duration, parse_size};

#[derive(Debug, Subcommand)]
pub enum UserCommand {
    /// Create a user and print its keys. Without --account, the user is a separate account and can create buckets.
    Create(UserCreateArgs),
    /// List all users.
    List,
    /// Show a user with its keys, policies and groups.
    Show { name: String },
    /// Set a quota for a user. The quota applies to the total of all the user's buckets.
    #[command(group = clap::ArgGroup::new("change").required(true).multiple(true))]
    Set {
        name: String,
        /// Maximum bytes that the user's buckets may store, such as 100GiB, or `none`. Old versions and unfinished
        /// uploads count too.
        #[arg(long, value_name = "SIZE|none", group = "change", value_parser = parse_size_limit)]
        quota: Option<Limit>,
        /// Maximum number of objects that the user's buckets may store, or `none`. Old versions count too.
        #[arg(long, value_name = "N|none", group = "change", value_parser = parse_number_limit)]
        quota_objects: Option<Limit>,
    },
    /// Stop a user whose keys are stolen. This ends its keys and sessions, and for an account also those of its users,
    /// roles and identity providers. The command returns when no earlier request can change anything any more.
    Disable { name: String },
    /// Enable a disabled user. Of its earlier keys, roles and providers, only the named ones work again. Repeat the
    /// command to revive more.
    Enable {
        name: String,
        /// An access key of the user, or of a user of the account.
        #[arg(long = "key", value_name = "ACCESS_KEY")]
        keys: Vec<String>,
        /// A role of the account.
        #[arg(long = "role", value_name = "NAME")]
        roles: Vec<String>,
        /// An identity provider of the account.
        #[arg(long = "provider", value_name = "URL")]
        providers: Vec<String>,
    },
    /// Delete a user. Its keys stop working in all datacenters. Its buckets stay.
    Delete { name: String },
    /// Show whether a user may perform an action, and which policy statements apply. The exit code is 1 if the action
    /// is denied.
    May {
        /// The user, or `anonymous` for requests without a signature.
        name: String,
        /// The action, as in policies, such as s3:GetObject.
        action: String,
        /// BUCKET, or BUCKET/KEY for actions on objects. It is ignored for s3:ListAllMyBuckets.
        resource: String,
    },
    /// Manage the access keys of a user.
    Key {
        #[command(subcommand)]
        command: KeyCommand,
    },
    /// Manage the policies of a user.
    Policy {
        #[command(subcommand)]
        command: PolicyCommand,
    },
}

/// The value of a limit option: a number, or `None` for the word `none`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limit(pub Option<u64>);

fn parse_size_limit(text: &str) -> Result<Limit, String> {
    if text == "none" { Ok(Limit(None)) } else { parse_size(text).map(|size| Limit(Some(size))) }
}

/// Parses a duration or the word `none`. The limit is in milliseconds.
fn parse_age_limit(text: &str) -> Result<Limit, String> {
    let age = || parse_duration(text).map(|age| Limit(Some(age.as_millis() as u64)));
    if text == "none" { Ok(Limit(None)) } else { age() }
}

fn parse_number_limit(text: &str) -> Result<Limit, String> {
    let number = || text.parse().map_err(|_| format!("{text:?}: expected a number or none"));
    if text == "none" { Ok(Limit(None)) } else { number().map(|number| Limit(Some(number))) }
}

#[derive(Debug, Clone, Args)]
pub struct UserCreateArgs {
    /// The name of the user.
    pub name: String,
    /// The access key. Default: generated.
    #[arg(long, requires = "secret_key")]
    pub access_key: Option<String>,
    /// The secret key. Default: generated.
    #[arg(long, requires = "access_key")]
    pub secret_key: Option<String>,
    /// The canonical id, which S3 shows as the owner. Default: generated.
    #[arg(long)]
    pub id: Option<String>,
    /// The name that S3 shows with the id. Default: the name of the user.
    #[arg(long)]
    pub display_name: Option<String>,
    /// The e-mail address, for ACL grants by e-mail.
    #[arg(long)]
    pub email: Option<String>,
    /// A label for your own use.
    #[arg(long)]
    pub tenant: Option<String>,
    /// The account that the new user belongs to. Specify the name or id of the account's owner. The new user can do
    /// only what policies allow.
    #[arg(long, value_name = "ID")]
    pub account: Option<String>,
    /// Make the user an administrator, with access to all buckets and commands.
    #[arg(long)]
    pub admin: bool,
    /// Make an account for the CSI driver or the operator. It manages its own buckets, and the accounts whose names
    /// begin with its name and a dot.
    #[arg(long, conflicts_with_all = ["admin", "account"])]
    pub driver: bool,
}

#[derive(Debug, Subcommand)]
pub enum KeyCommand {
    /// Create another access key for a user and print it.
    Create {
        user: String,
        /// The access key. Default: generated.
        #[arg(long, requires = "secret_key")]
        access_key: Option<String>,
        /// The secret key. Default: generated.
        #[arg(long, requires = "access_key")]
        secret_key: Option<String>,
    },
    /// List the access keys of a user.
    List { user: String },
    /// Disable an access key.
    Disable { user: String, access_key: String },
    /// Enable a disabled access key.
    Enable { user: String, access_key: String },
    /// Delete an access key.
    Delete { user: String, access_key: String },
}

#[derive(Debug, Subcommand)]
pub enum PolicyCommand {
    /// Add a policy, or replace the one with the same name.
    Put {
        /// The user or group.
        name: String,
        /// The name of the policy.
        policy: String,
        /// The file with the policy document, in JSON.
        #[arg(long)]
        file: PathBuf,
    },
    /// Remove a policy.
    Delete {
        /// The user or group.
        name: String,
        /// The name of the policy.
        policy: String,
    },
}

#[derive(Debug, Subcommand)]
pub enum GroupCommand {
    /// Create a group.
    Create { name: String },
    /// List all groups with their policies.
    List,
    /// Delete a group. Its members stay.
    Delete { name: String },
    /// Add a user to a group.
    Add { name: String, user: String },
    /// Remove a user from a group.
    Remove { name: String, user: String },
    /// Manage the policies of a group. They apply to all members.
    Policy {
        #[command(subcommand)]
        command: PolicyCommand,
    },
}

#[derive(Debug, Subcommand)]
pub enum BucketCommand {
    /// Show or set the floors and ceilings for the owner of a bucket. A window, a schedule or a snapshot of an
    /// administrator is a floor by itself.
    Limits {
        name: String,
        #[command(flatten)]
        limits: LimitArgs,
    },
    /// Create a bucket.
    Create {
        name: String,
        /// The user who owns it. Default: the administrator.
        #[arg(long, value_name = "USER")]
        owner: Option<String>,
        /// The replica code for new objects, such as 110.
        #[arg(long, value_name = "XYZ")]
        replication: Option<CodeChoice>,
        /// The storage class of objects that name none.
        #[arg(long, value_name = "NAME")]
        class: Option<String>,
        /// The home: the datacenter that accepts all writes, so that no two of them conflict.
        #[arg(long, value_name = "DATACENTER")]
        home: Option<String>,
        /// Make it a cloud drive, which shows this existing bucket of a remote. Writes and deletes go back to it. All
        /// datacenters must be reachable.
        #[arg(long, value_name = "REMOTE/BUCKET")]
        remote: Option<String>,
        /// How much of a cloud drive is kept here, not counting unconfirmed writes. Default: 10GiB.
        #[arg(long, value_name = "SIZE", requires = "remote", value_parser = parse_size)]
        cache_size: Option<u64>,
        /// Do not take the ETags of the remote for MD5 sums. A remote bucket with SSE-KMS needs this.
        #[arg(long, value_name = "BOOL", requires = "remote")]
        opaque_etags: Option<bool>,
    },
    /// Make a writable copy of a bucket at once, without copying bytes. It is private to the owner of the bucket.
    Fork {
        /// It may be a fork, or deleted. If its name is in use again, write NAME~ID.
        bucket: String,
        /// The name of the new bucket.
        new: String,
        /// A snapshot, a time, or for example "10m ago". Default: now.
        #[arg(long, value_name = "MOMENT", value_parser = super::snapshots::parse_moment)]
        at: Option<String>,
        /// Accept a moment that omits writes which were visible.
        #[arg(long)]
        allow_incomplete: bool,
    },
    /// List all buckets.
    List,
    /// Show a bucket, its history, and how many of its bytes are duplicates.
    Show { name: String },
    /// Delete an empty bucket, or a cloud drive, whose remote keeps its objects. All datacenters must be reachable.
    Delete { name: String },
    /// Send changes of objects to webhooks.
    Events {
        #[command(subcommand)]
        command: EventsCommand,
    },
    /// Change a bucket. Existing objects are not changed.
    #[command(group = clap::ArgGroup::new("change").required(true).multiple(true))]
    Set {
        name: String,
        /// Give the bucket to the account of this user, with the objects of the old owner. In ACLs, the full control
        /// of the old owner passes to the new one. The policy stays as it is.
        #[arg(long, value_name = "USER", group = "change")]
        owner: Option<String>,
        /// The replica code, such as 110. Existing objects get further copies, and keep those that they have.
        #[arg(long, value_name = "XYZ", group = "change")]
        replication: Option<CodeChoice>,
        /// Use the default replica code of the cluster.
        #[arg(long, conflicts_with = "replication", group = "change")]
        default_replication: bool,
        /// The storage class of new objects that name none.
        #[arg(long, value_name = "NAME", group = "change")]
        class: Option<String>,
        /// The home: the datacenter that accepts all writes, or `none` to let every datacenter accept writes. To change
        /// the home, all datacenters must be reachable.
        #[arg(long, value_name = "DATACENTER|none", group = "change")]
        home: Option<String>,
        /// Take over from a home that can't be reached. Until it returns, the writes that only it has are missing, and
        /// it may accept more. Stop its clients first.
        #[arg(long, requires = "home", conflicts_with_all = [
            "owner", "replication", "default_replication", "class", "quota", "quota_objects", "max_loss",
            "cache_size", "opaque_etags", "history", "conditions", "failover",
        ])]
        force: bool,
        /// The datacenter that decides conditional writes, until it follows a writer in another one. With `local`, each
        /// decides for itself, also in a cut, and two writers can both win.
        #[arg(long, value_name = "DATACENTER|local", group = "change")]
        conditions: Option<String>,
        /// Let another datacenter take over from a decider or a home that does not respond, and lose no acknowledged
        /// write. These writes then wait for the other datacenters. It needs three; one may have no copies.
        #[arg(long, value_name = "on|off", group = "change", value_parser = ["on", "off"])]
        failover: Option<String>,
        /// How much of a cloud drive is kept here, not counting unconfirmed writes.
        #[arg(long, value_name = "SIZE", group = "change", value_parser = parse_size)]
        cache_size: Option<u64>,
        /// Do not take the ETags of a cloud drive's remote for MD5 sums. A remote bucket with SSE-KMS needs this.
        #[arg(long, value_name = "BOOL", group = "change")]
        opaque_etags: Option<bool>,
        /// Maximum bytes that the bucket may store, such as 100GiB, or `none`. Old versions and unfinished uploads
        /// count too.
        #[arg(long, value_name = "SIZE|none", group = "change", value_parser = parse_size_limit)]
        quota: Option<Limit>,
        /// Maximum number of objects that the bucket may store, or `none`. Old versions count too.
        #[arg(long, value_name = "N|none", group = "change", value_parser = parse_number_limit)]
        quota_objects: Option<Limit>,
        /// Limit the data loss if a datacenter is destroyed. For example, 30s means that at most the last 30 seconds of
        /// writes may be lost. `none` removes the limit. While all other datacenters are further behind than the limit,
        /// each write waits until another datacenter has a copy.
        #[arg(long, value_name = "AGE|none", group = "change", value_parser = parse_age_limit)]
        max_loss: Option<Limit>,
        /// What happens to writes while --max-loss is exceeded and no other datacenter can be reached. Default: refuse.
        #[arg(long, value_name = "refuse|accept", requires = "max_loss", value_parser = ["refuse", "accept"])]
        when_unreachable: Option<String>,
        /// From now on, keep every change for this long, such as 7d, so that each moment can be read and restored. A
        /// shorter window takes effect only after the old one has passed. The bucket's owner may set this too.
        #[arg(long, value_name = "AGE|off", group = "change", value_parser = super::snapshots::parse_window)]
        history: Option<Limit>,
    },
    /// Return the objects of a bucket to a past moment, after a snapshot of the present. Keys that clients change
    /// meanwhile are left alone. The restore continues if this command is interrupted. The exit code is 1 if a key
    /// can't be restored.
    Restore(super::restore::RestoreArgs),
    /// List the keys that were added, changed or deleted between two moments.
    Diff(super::restore::DiffArgs),
}

#[derive(Debug, Args)]
pub struct LimitArgs {
    /// The longest window.
    #[arg(long, value_name = "DURATION", value_parser = super::parse_duration)]
    pub window_max: Option<std::time::Duration>,
    /// The longest lock of a snapshot.
    #[arg(long, value_name = "DURATION", value_parser = super::parse_duration)]
    pub snapshot_lock_max: Option<std::time::Duration>,
    /// The most snapshots.
    #[arg(long, value_name = "COUNT")]
    pub snapshots_max: Option<u64>,
    /// The shortest retention of an object, also as the default. It must then be in compliance mode.
    #[arg(long, value_name = "DURATION", value_parser = super::parse_duration)]
    pub retention_min: Option<std::time::Duration>,
    /// The longest retention of an object in compliance mode.
    #[arg(long, value_name = "DURATION", value_parser = super::parse_duration)]
    pub retention_max: Option<std::time::Duration>,
    /// Return to the limits of the cluster.
    #[arg(long, conflicts_with_all = ["window_max", "snapshot_lock_max", "snapshots_max"])]
    #[arg(conflicts_with_all = ["retention_min", "retention_max"])]
    pub reset: bool,
}
