//! OpenID Connect providers, for `meridian sso`.

use axum::Json;
use meridian_admin_api::{ProviderInfo, ProviderRequest, RightsChanged};
use meridian_object::ADMINISTRATOR;

use super::AdminState;
use super::buckets::account_named;
use super::handlers::{Reply, Sent, routes};
use super::users::rights_changed;

routes! {
    list_providers put_provider remove_provider
}

async fn list_providers(state: AdminState) -> Reply<Vec<ProviderInfo>> {
    let accounts = state.objects.accounts();
    let infos = accounts.providers().await?.into_iter().map(|provider| {
        let id = provider.row.account();
        let account = accounts.identity_by_id(id).ok().flatten().map_or_else(|| id.to_owned(), |it| it.name.clone());
        ProviderInfo {
            arn: provider.arn(),
            account,
            has_client_secret: provider.has_client_secret(),
            redirect_path: provider.settings.redirect_path(),
            settings: provider.settings,
        }
    });
    Ok(Json(infos.collect()))
}

async fn put_provider(state: AdminState, request: Sent<ProviderRequest>) -> Reply<RightsChanged> {
    let ProviderRequest { account, settings, client_secret, no_check } = request.read_as("request")?;
    let account = account_named(&state.objects, account.as_deref().unwrap_or(ADMINISTRATOR)).await?;
    let accounts = state.objects.accounts();
    if !no_check {
        accounts.try_provider(&account, &settings).await?;
    }
    accounts.put_provider(&account, settings, None, client_secret.as_deref(), true).await?;
    Ok(Json(rights_changed(&state).await))
}

async fn remove_provider(state: AdminState, request: Sent<ProviderRequest>) -> Reply<RightsChanged> {
    let ProviderRequest { account, settings, .. } = request.read_as("request")?;
    let name = account.as_deref().unwrap_or(ADMINISTRATOR);
    // The provider of a deleted account is listed with the account's id.
    let account = account_named(&state.objects, name).await.unwrap_or_else(|_| name.to_owned());
    state.objects.accounts().delete_provider(&account, &settings.url).await?;
    Ok(Json(rights_changed(&state).await))
}
