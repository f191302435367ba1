//! Administration of storage classes, for `meridian class`.

use std::collections::{BTreeMap, BTreeSet};

use axum::Json;
use meridian_admin_api::{ClassInfo, ClassRequest, VolumeListing};
use meridian_maintenance::tier_estimate;
use meridian_object::{ClassSettings, Compression, STANDARD_CLASS};
use meridian_types::{CodeChoice, DatacenterId, LayoutRule, Scope};

use super::AdminState;
use super::handlers::{Refusal, Reply, Sent, routes};
use crate::admin::layout_rules;

/// The first digit of a replica code counts the other datacenters of a class.
const DATACENTERS_MAX: usize = 10;

routes! {
    list_classes create_class change_class
}

async fn list_classes(state: AdminState) -> Reply<Vec<ClassInfo>> {
    let rows = state.objects.buckets().classes().await?.0.into_iter();
    let mut classes: BTreeMap<_, _> = rows.map(|row| (row.name, row.settings)).collect();
    classes.entry(STANDARD_CLASS.to_owned()).or_default();
    let volumes = state.replication.nodes.volumes().await;
    Ok(Json(classes.into_iter().map(|(name, settings)| info(&state, name, settings, &volumes)).collect()))
}

async fn create_class(state: AdminState, request: Sent<ClassRequest>) -> Reply<ClassInfo> {
    put(&state, request.read()?, true).await
}

async fn change_class(state: AdminState, request: Sent<ClassRequest>) -> Reply<ClassInfo> {
    put(&state, request.read()?, false).await
}

async fn put(state: &AdminState, request: ClassRequest, is_new: bool) -> Reply<ClassInfo> {
    let ClassRequest { name, replication, datacenters, disk_type, compression, layouts, dry_run } = request;
    let layouts = layouts.map(|texts| layout_rules::parse_all(&texts)).transpose().map_err(Refusal::bad_request)?;
    let compression = compression.map(|text| serde_json::from_value::<Compression>(text.into()));
    let compression = compression.transpose().map_err(Refusal::bad_request)?;
    let code = replication.map(|text| text.parse::<CodeChoice>()).transpose().map_err(Refusal::bad_request)?;
    let datacenters = datacenters.map(|names| datacenters_named(state, &names)).transpose()?;
    let disk_type = disk_type.map(|tag| Some(tag).filter(|tag| tag != "any"));
    let of_layouts = layouts.iter().flatten().filter_map(|rule| rule.disk_type.clone());
    let tags: Vec<String> = of_layouts.chain(disk_type.clone().flatten()).collect();
    for tag in &tags {
        let nodes = state.maintenance.disks.list().await.nodes;
        if let Some(without) = nodes.iter().find(|node| node.disks.iter().all(|disk| disk.disk_type != *tag)) {
            let reason = format!("{} has no disk of the type {tag:?}; see `meridian disk add --type`", without.node);
            return Err(Refusal::bad_request(reason));
        }
        let count = nodes.iter().flat_map(|node| &node.disks).filter(|disk| disk.disk_type == *tag).count();
        let is_on_tag = |rule: &&LayoutRule| {
            rule.scope != Scope::Across && rule.disk_type.as_ref().or(disk_type.iter().flatten().next()) == Some(tag)
        };
        let ratio = |rule| layout_rules::ratio(rule, 1, &disks_of_nodes(state));
        if let Some(ratio) =
            layouts.iter().flatten().filter(is_on_tag).filter_map(ratio).find(|it| it.segments() > count)
        {
            let reason = format!("{ratio} needs {} disks of the type {tag:?}, and there are {count}", ratio.segments());
            return Err(Refusal::bad_request(reason));
        }
    }
    let estimate = match &layouts {
        Some(rules) => tier_estimate(&state.maintenance.conversions.listing().await, &name, rules),
        None => None,
    };
    let change = |settings: &mut ClassSettings| {
        code.into_iter().for_each(|code| settings.choose(code));
        settings.datacenters = datacenters.unwrap_or_else(|| settings.datacenters.clone());
        settings.disk_type = disk_type.unwrap_or_else(|| settings.disk_type.clone());
        settings.compression = compression.unwrap_or(settings.compression);
        settings.layouts = layouts.unwrap_or_else(|| settings.layouts.clone());
    };
    let settings = state.objects.buckets().put_class(&name, is_new, dry_run, change).await?;
    Ok(Json(ClassInfo { estimate, ..info(state, name, settings, &state.replication.nodes.volumes().await) }))
}

fn datacenters_named(state: &AdminState, names: &[String]) -> Result<BTreeSet<DatacenterId>, Refusal> {
    if !(1..=DATACENTERS_MAX).contains(&names.len()) {
        return Err(Refusal::bad_request(format!("a class names 1 to {DATACENTERS_MAX} datacenters")));
    }
    let unknown = |name| Refusal::bad_request(format!("there is no datacenter {name:?}; see `meridian dc list`"));
    names
        .iter()
        .map(|name| state.objects.buckets().home_named(name).ok().flatten().ok_or_else(|| unknown(name)))
        .collect()
}

/// The number of disks of each node of this datacenter.
fn disks_of_nodes(state: &AdminState) -> Vec<usize> {
    let nodes = state.replication.local.control.segment_nodes();
    nodes.values().filter(|node| node.is_member()).map(|node| node.disks).collect()
}

fn info(state: &AdminState, name: String, settings: ClassSettings, volumes: &[VolumeListing]) -> ClassInfo {
    let own: Vec<_> = volumes.iter().filter(|volume| volume.class == name && volume.state != "dropped").collect();
    let mut occupied_bytes = BTreeMap::new();
    for copy in own.iter().flat_map(|volume| &volume.copies) {
        *occupied_bytes.entry(copy.datacenter.clone()).or_default() += copy.occupied_bytes.unwrap_or(0);
    }
    let disks = disks_of_nodes(state);
    let count = state.objects.buckets().datacenter_count(&settings);
    let codes = state.replication.local.control.codes();
    let choice = if name == STANDARD_CLASS { settings.choice().or(Some(codes.standard())) } else { settings.choice() };
    ClassInfo {
        layouts: settings.layouts.iter().map(layout_rules::text).collect(),
        effects: settings.layouts.iter().map(|rule| layout_rules::effect(rule, count, &disks)).collect(),
        data_bytes: own.iter().filter_map(|volume| volume.copies.iter().find_map(|copy| copy.live_bytes)).sum(),
        replication: choice.map(|choice| choice.to_string()),
        present_code: choice.map(|choice| codes.digits(choice).to_string()),
        datacenters: (!settings.datacenters.is_empty()).then(|| state.objects.buckets().names_of(&settings)),
        disk_type: settings.disk_type,
        compression: format!("{:?}", settings.compression).to_lowercase(),
        volumes: own.len() as u64,
        occupied_bytes,
        estimate: None,
        name,
    }
}
