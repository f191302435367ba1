//! Administration of remote stores, for `meridian remote`.
//!
//! Invariant: no response contains a secret key.

use axum::Json;
use meridian_admin_api::{RemoteCheck, RemoteInfo, RemoteName, RemoteRequest, RightsChanged};
use meridian_backup::BackupUses;
use meridian_object::{RemoteRow, RemoteSettings};

use super::AdminState;
use super::handlers::{Refusal, Reply, Sent, routes};
use super::users::rights_changed;

routes! {
    list_remotes add_remote change_remote check_remote remove_remote
}

async fn list_remotes(state: AdminState) -> Reply<Vec<RemoteInfo>> {
    let mut remotes = Vec::new();
    for row in state.objects.buckets().remote_stores().all_remote_rows().await? {
        remotes.extend(Some(info(&state, &row).await?).filter(|info| !row.is_removed || !info.used_by.is_empty()));
    }
    Ok(Json(remotes))
}

async fn add_remote(state: AdminState, request: Sent<RemoteRequest>) -> Reply<RemoteInfo> {
    let request = request.read()?;
    let row = state
        .objects
        .buckets()
        .remote_stores()
        .add_remote(&request.name, settings_over(&request, RemoteSettings::default()), &BackupUses(&state.objects))
        .await?;
    info(&state, &row).await.map(Json)
}

async fn change_remote(state: AdminState, request: Sent<RemoteRequest>) -> Reply<RightsChanged> {
    let (request, buckets) = (request.read()?, state.objects.buckets());
    let row = buckets.remote_stores().remote_row(&request.name).await?;
    buckets
        .remote_stores()
        .set_remote(&row, settings_over(&request, buckets.remote_stores().remote_settings(&row)?))
        .await?;
    Ok(Json(rights_changed(&state).await))
}

async fn check_remote(state: AdminState, request: Sent<RemoteName>) -> Reply<RemoteCheck> {
    let times = state.objects.buckets().remote_stores().check_remote(&request.read()?.name).await?;
    let [write_ms, read_ms, list_ms, delete_ms] = times.map(|time| time.as_millis() as u64);
    Ok(Json(RemoteCheck { write_ms, read_ms, list_ms, delete_ms }))
}

async fn remove_remote(state: AdminState, request: Sent<RemoteName>) -> Reply<RightsChanged> {
    state.objects.buckets().remote_stores().remove_remote(&request.read()?.name, &BackupUses(&state.objects)).await?;
    Ok(Json(rights_changed(&state).await))
}

fn settings_over(request: &RemoteRequest, old: RemoteSettings) -> RemoteSettings {
    let choose = |new: &Option<String>, old| new.clone().or(old).filter(|text| !text.is_empty());
    RemoteSettings {
        url: request.location.clone().unwrap_or(old.url),
        endpoint: choose(&request.url, old.endpoint),
        region: choose(&request.region, old.region),
        ca: choose(&request.ca, old.ca),
        storage_class: choose(&request.storage_class, old.storage_class),
        access_key: choose(&request.access_key, old.access_key),
        secret_key: request.secret_key.clone().unwrap_or(old.secret_key),
        quirks: old.quirks,
    }
}

async fn info(state: &AdminState, row: &RemoteRow) -> Result<RemoteInfo, Refusal> {
    let (buckets, name, users) = (state.objects.buckets(), row.name.clone(), BackupUses(&state.objects));
    let RemoteSettings { url: location, endpoint: url, region, storage_class, access_key, quirks, .. } =
        buckets.remote_stores().remote_settings(row)?;
    let state = match buckets.remote_stores().is_remote_confirmed(row)? {
        _ if row.is_removed => "removed",
        true => "active",
        false => "unconfirmed",
    };
    let (used_by, quirks) = (buckets.remote_stores().uses_of_remote(&name, &users).await?, quirks.in_words());
    Ok(RemoteInfo { name, location, url, region, storage_class, access_key, state: state.to_owned(), used_by, quirks })
}
