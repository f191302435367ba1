//! The arguments of `meridian bucket events`.

use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub enum EventsCommand {
    /// Show all event rules, and how many events this datacenter has not delivered yet. The exit code is 1 if a webhook
    /// does not accept events.
    Status,
    /// List the event rules of a bucket.
    List { bucket: String },
    /// Send events of a bucket to a webhook. If a rule with the same id exists, the new rule replaces it, and delivery
    /// continues where the old rule stopped.
    Add {
        bucket: String,
        /// The name of a [[webhook]] in node.toml.
        webhook: String,
        /// An event such as s3:ObjectCreated:* or s3:ObjectRemoved:Delete. Can be repeated. Default: objects that are
        /// created or removed.
        #[arg(long = "event", value_name = "EVENT")]
        events: Vec<String>,
        /// Only for keys that begin with this.
        #[arg(long)]
        prefix: Option<String>,
        /// Only for keys that end with this.
        #[arg(long)]
        suffix: Option<String>,
        /// The name of the rule in the bucket. Default: the name of the webhook.
        #[arg(long)]
        id: Option<String>,
    },
    /// Remove an event rule. Events that are not delivered yet are dropped.
    Remove { bucket: String, id: String },
}
