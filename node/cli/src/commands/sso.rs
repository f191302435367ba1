//! `meridian sso`: OpenID Connect providers.

use std::path::Path;
use std::process::ExitCode;

use anyhow::Result;
use meridian_admin_api::{AdminApi, ClaimMapping, ProviderInfo, ProviderRequest, ProviderSettings, RightsChanged};
use meridian_server::UsageError;

use crate::arguments::sso::AddProviderArgs;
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
            let settings = ProviderSettings { url, ..Default::default() };
            let request = ProviderRequest { account, settings, ..Default::default() };
            (client.remove_provider(&request).await?, text)
        }
        SsoCommand::Add(args) => {
            let AddProviderArgs {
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
                client_secret_file,
                userinfo,
                no_check,
            } = *args;
            let client_secret = Some(client_secret_file.as_deref().map(read_secret).transpose()?.unwrap_or_default());
            client_ids.extend(console_client.clone().filter(|id| !client_ids.contains(id)));
            let mapping =
                ClaimMapping { groups_claim, policy_claim, name_claim, admin_group, console_client, scopes, userinfo };
            let console_client = mapping.console_client.clone();
            let mapping = (mapping != ClaimMapping::default()).then_some(mapping);
            let settings = ProviderSettings { url, client_ids, thumbprints, mapping };
            let checked = if no_check { "It was not contacted." } else { "Its keys were fetched." };
            let mut text = format!("Tokens of {} are accepted. {checked}", settings.url);
            if let Some(id) = console_client {
                let path = settings.redirect_path();
                text += &format!("\nAt the provider, give {id} this redirect URI for each address of the console:");
                text += &format!("\n  https://HOST:PORT{path}");
            }
            let request = ProviderRequest { account, settings, client_secret, no_check };
            (client.put_provider(&request).await?, text)
        }
    };
    let code = show(connection, &done, || text)?;
    warn_unconfirmed(&done, "the earlier settings hold");
    Ok(code)
}

fn read_secret(path: &Path) -> Result<String> {
    let refused = |problem: String| UsageError(format!("--client-secret-file {}: {problem}", path.display()));
    let text = std::fs::read_to_string(path).map_err(|error| refused(error.to_string()))?;
    Ok(Some(text.trim().to_owned()).filter(|it| !it.is_empty()).ok_or_else(|| refused("it is empty".to_owned()))?)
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
