//! OpenID Connect providers, for `meridian sso`.

use axum::Json;
use axum::extract::State;
use meridian_object::{ADMINISTRATOR, ProviderSettings};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::AdminState;
use super::buckets::account_named;
use super::handlers::{AdminRoutes, Reply, Sent};
use super::users::RightsChanged;

/// A provider; field names are part of the interface.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct ProviderInfo {
    pub arn: String,
    /// The name of the account that trusts it, or its id if it was deleted.
    pub account: String,
    pub settings: ProviderSettings,
}

/// A request to register, replace or remove a provider.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ProviderRequest {
    /// The name of a user of the account. Default: the administrator.
    #[serde(default)]
    pub account: Option<String>,
    /// A removal needs only the `url`, and empty `client_ids`.
    pub settings: ProviderSettings,
}

pub(super) fn routes(routes: AdminRoutes) -> AdminRoutes {
    routes
        .get("providers", list, "listProviders", "List the OpenID Connect providers")
        .put("providers", put, "putProvider", "Register an OpenID Connect provider, or replace its settings")
        .post("providers/remove", remove, "removeProvider", "Remove an OpenID Connect provider, and end its sessions")
}

async fn list(State(state): State<AdminState>) -> Reply<Vec<ProviderInfo>> {
    let accounts = state.objects.accounts();
    let infos = accounts.providers().await?.into_iter().map(|provider| {
        let id = provider.row.account();
        let account = accounts.identity_by_id(id).ok().flatten().map_or_else(|| id.to_owned(), |it| it.name.clone());
        ProviderInfo { arn: provider.arn(), account, settings: provider.settings }
    });
    Ok(Json(infos.collect()))
}

async fn put(State(state): State<AdminState>, request: Sent<ProviderRequest>) -> Reply<RightsChanged> {
    let ProviderRequest { account, settings } = request.read_as("request")?;
    let account = account_named(&state.objects, account.as_deref().unwrap_or(ADMINISTRATOR)).await?;
    state.objects.accounts().put_provider(&account, settings, None, true).await?;
    Ok(Json(RightsChanged::now(&state).await))
}

async fn remove(State(state): State<AdminState>, request: Sent<ProviderRequest>) -> Reply<RightsChanged> {
    let ProviderRequest { account, settings } = request.read_as("request")?;
    let name = account.as_deref().unwrap_or(ADMINISTRATOR);
    // The provider of a deleted account is listed with the account's id.
    let account = account_named(&state.objects, name).await.unwrap_or_else(|_| name.to_owned());
    state.objects.accounts().delete_provider(&account, &settings.url).await?;
    Ok(Json(RightsChanged::now(&state).await))
}
