//! The commands for single sign-on. `commands/sso.rs` implements them.

use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
pub enum SsoCommand {
    /// Trust an OpenID Connect provider, or replace its settings. A node fetches the provider's keys first.
    ///
    /// With --groups-claim or --policy-claim, a token gives rights by itself. Without them, it can only assume the
    /// roles that trust the provider.
    Add(Box<AddProviderArgs>),
    /// List the providers.
    List,
    /// Stop trusting a provider. Its sessions end.
    Remove {
        url: String,
        /// The account that trusts it. Default: that of the administrator.
        #[arg(long, value_name = "USER")]
        account: Option<String>,
    },
}

#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("claims").multiple(true))]
pub struct AddProviderArgs {
    /// The issuer, such as https://login.example/realms/main.
    pub url: String,
    /// Accept the tokens for this client. May be repeated.
    #[arg(long = "client", value_name = "ID", required_unless_present = "console_client")]
    pub clients: Vec<String>,
    /// Let the console sign users in as this client.
    #[arg(long, value_name = "ID", requires = "claims")]
    pub console_client: Option<String>,
    /// A file with the secret of that client, unless the client is public.
    #[arg(long, value_name = "F", requires = "console_client")]
    pub client_secret_file: Option<std::path::PathBuf>,
    /// A scope that the console requests besides openid. May be repeated.
    #[arg(long = "scope", value_name = "NAME", requires = "console_client")]
    pub scopes: Vec<String>,
    /// The claim with the user's groups. The user gets the policies of the groups with these names.
    #[arg(long, value_name = "CLAIM", group = "claims")]
    pub groups_claim: Option<String>,
    /// The claim with the names of managed policies.
    #[arg(long, value_name = "CLAIM", group = "claims")]
    pub policy_claim: Option<String>,
    /// The claim that names the user in logs and policies. Default: sub.
    #[arg(long, value_name = "CLAIM", requires = "claims")]
    pub name_claim: Option<String>,
    /// Read claims that are missing in a token from the provider's userinfo endpoint.
    #[arg(long, requires = "claims")]
    pub userinfo: bool,
    /// The members of this group administer the cluster.
    #[arg(long, value_name = "GROUP", requires = "groups_claim", conflicts_with = "account")]
    pub admin_group: Option<String>,
    /// Also trust the certificate with this SHA-1 for the provider. May be repeated.
    #[arg(long = "thumbprint", value_name = "HEX")]
    pub thumbprints: Vec<String>,
    /// The account that the provider's users belong to. Default: that of the administrator.
    #[arg(long, value_name = "USER")]
    pub account: Option<String>,
    /// Do not contact the provider now.
    #[arg(long)]
    pub no_check: bool,
}
