//! The commands for single sign-on. `commands/sso.rs` implements them.

use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub enum SsoCommand {
    /// Trust an OpenID Connect provider, or replace its settings.
    ///
    /// With --groups-claim or --policy-claim, a token gives rights by itself. Without them, it can only assume the
    /// roles that trust the provider.
    #[command(group = clap::ArgGroup::new("claims").multiple(true))]
    Add {
        /// The issuer, such as https://login.example/realms/main.
        url: String,
        /// Accept the tokens for this client. May be repeated.
        #[arg(long = "client", value_name = "ID", required_unless_present = "console_client")]
        clients: Vec<String>,
        /// Let the console sign users in as this client. It must be a public client with PKCE.
        #[arg(long, value_name = "ID", requires = "claims")]
        console_client: Option<String>,
        /// A scope that the console requests besides openid. May be repeated.
        #[arg(long = "scope", value_name = "NAME", requires = "console_client")]
        scopes: Vec<String>,
        /// The claim with the user's groups. The user gets the policies of the groups with these names.
        #[arg(long, value_name = "CLAIM", group = "claims")]
        groups_claim: Option<String>,
        /// The claim with the names of managed policies.
        #[arg(long, value_name = "CLAIM", group = "claims")]
        policy_claim: Option<String>,
        /// The claim that names the user in logs and policies. Default: sub.
        #[arg(long, value_name = "CLAIM", requires = "claims")]
        name_claim: Option<String>,
        /// The members of this group administer the cluster.
        #[arg(long, value_name = "GROUP", requires = "groups_claim", conflicts_with = "account")]
        admin_group: Option<String>,
        /// Also trust the certificate with this SHA-1 for the provider. May be repeated.
        #[arg(long = "thumbprint", value_name = "HEX")]
        thumbprints: Vec<String>,
        /// The account that the provider's users belong to. Default: that of the administrator.
        #[arg(long, value_name = "USER")]
        account: Option<String>,
    },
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
