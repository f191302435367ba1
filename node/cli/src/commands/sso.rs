//! `meridian sso`: OpenID Connect providers.

use std::process::ExitCode;

use anyhow::Result;
use meridian_admin_api::{AdminApi, ClaimMapping, ProviderInfo, ProviderRequest, ProviderSettings, RightsChanged};

use crate::arguments::{ConnectionArgs, SsoCommand};
use crate::commands::user::warn_unconfirmed;
use crate::output::{Table, show, table};

pub async fn sso(connection: &ConnectionArgs, command: SsoCommand) -> Result<ExitCode> {
    let client = connection.client()?;
    let (done, text): (RightsChanged, _) = match command {
        SsoCommand::List => {
            let providers = client.list_providers().await?;
            return show(connection, &providers, || rows_of(&providers));
        }
        SsoCommand::Remove { url, account } => {
            let text = format!("Removed {url}.");
            let request = ProviderRequest { account, settings: ProviderSettings { url, ..Default::default() } };
            (client.remove_provider(&request).await?, text)
        }
        SsoCommand::Add {
            url,
            clients: mut client_ids,
            console_client,
            scopes,
            groups_claim,
            policy_claim,
            name_claim,
            admin_group,
            thumbprints,
            account,
        } => {
            let mut text = format!("Tokens of {url} are accepted.");
            if let Some(id) = &console_client {
                text += &format!(" At the provider, give {id} the redirect URI of the console: https://HOST:PORT/ui");
            }
            client_ids.extend(console_client.clone().filter(|id| !client_ids.contains(id)));
            let mapping = ClaimMapping { groups_claim, policy_claim, name_claim, admin_group, console_client, scopes };
            let mapping = (mapping != ClaimMapping::default()).then_some(mapping);
            let request =
                ProviderRequest { account, settings: ProviderSettings { url, client_ids, thumbprints, mapping } };
            (client.put_provider(&request).await?, text)
        }
    };
    let code = show(connection, &done, || text)?;
    warn_unconfirmed(&done, "the earlier settings hold");
    Ok(code)
}

fn rows_of(providers: &[ProviderInfo]) -> Table {
    let mut rows = table(&["URL", "ACCOUNT", "CLIENTS", "GROUPS CLAIM", "POLICY CLAIM", "ADMIN GROUP", "CONSOLE"]);
    for ProviderInfo { account, settings, .. } in providers {
        let ClaimMapping { groups_claim, policy_claim, admin_group, console_client, .. } =
            settings.mapping.clone().unwrap_or_default();
        let mapped = [groups_claim, policy_claim, admin_group, console_client].map(Option::unwrap_or_default);
        rows.add_row(
            [settings.url.clone(), account.clone(), settings.client_ids.join(", ")]
                .into_iter()
                .chain(mapped)
                .collect::<Vec<_>>(),
        );
    }
    rows
}
