//! Versions in a bucket with object lock. Clients write, tag, lock and remove them, and add delete markers.
//!
//! A version stays unless a client removes it (C15). A removed version does not return (C4), unless it was locked. A
//! locked version stays, whichever datacenter has tried to remove it (C14). Locks are never lifted here.

use std::cell::RefCell;
use std::collections::BTreeMap;

use anyhow::Result;
use futures::future::LocalBoxFuture;
use meridian_s3_client::xml::Element;

use super::{Client, Contents, Model, recent};
use crate::cluster::{Cluster, Node};
use crate::history::{Call, Value};
use crate::journal::check;
use crate::requests::Request;

const VERSIONS_PER_KEY: usize = 5;
/// Later than any wrong clock of a fault.
const RETAIN_UNTIL: &str = "2120-01-01T00:00:00Z";

#[derive(Clone)]
struct Version {
    key: String,
    /// Empty unless the write was acknowledged.
    id: String,
    value: Value,
    put: Call,
    locks: Vec<Call>,
    removals: Vec<Call>,
}

pub struct Versions(RefCell<Vec<Version>>);

impl Versions {
    pub async fn create(cluster: &Cluster) -> Result<Self> {
        let create = Request::s3("PUT", "/versions").header("x-amz-bucket-object-lock-enabled", "true");
        create.insist(cluster, &cluster.nodes()[0]).await?;
        Ok(Self(RefCell::default()))
    }

    async fn add(&self, cluster: &Cluster, client: &mut Client) {
        let key = format!("key-{:04}", self.0.borrow().len() / VERSIONS_PER_KEY);
        let (value, is_locked) = (cluster.new_value(&mut client.random), client.random.chance(250));
        let request = Request::put(&format!("/versions/{key}"), value)
            .header_if(is_locked, "x-amz-object-lock-mode", "COMPLIANCE")
            .header_if(is_locked, "x-amz-object-lock-retain-until-date", RETAIN_UNTIL);
        let request = if is_locked { request.with_checksum() } else { request };
        let response = request.send(cluster, &client.node).await;
        let (id, put) = (response.header("x-amz-version-id").to_owned(), response.call);
        let locks = Vec::from_iter(is_locked.then_some(put));
        self.0.borrow_mut().push(Version { key, id, value, put, locks, removals: Vec::new() });
    }

    async fn change(&self, cluster: &Cluster, client: &mut Client, place: usize) -> Result<()> {
        let Version { key, id, value, .. } = self.0.borrow()[place].clone();
        let (object, version) = (format!("/versions/{key}"), format!("/versions/{key}?versionId={id}"));
        let set = |part: &str, document: &str| Request::s3("PUT", format!("{version}&{part}")).document(document);
        let choice = if id.is_empty() { 0 } else { client.random.below(9) };
        let request = match choice {
            0 => Request::s3("DELETE", &object),
            1 => set(
                "tagging",
                &format!(
                    "<Tagging><TagSet><Tag><Key>n</Key><Value>{}</Value></Tag></TagSet></Tagging>",
                    cluster.new_number()
                ),
            ),
            2 => set("legal-hold", "<LegalHold><Status>ON</Status></LegalHold>"),
            3 => set(
                "retention",
                &format!(
                    "<Retention><Mode>COMPLIANCE</Mode><RetainUntilDate>{RETAIN_UNTIL}</RetainUntilDate></Retention>"
                ),
            ),
            4..8 => Request::s3("DELETE", &version),
            _ => Request::s3("GET", &version),
        };
        let response = request.send(cluster, &client.node).await;
        match choice {
            0 | 1 => {}
            2 | 3 => self.0.borrow_mut()[place].locks.push(response.call),
            4..8 => self.0.borrow_mut()[place].removals.push(response.call),
            _ => check!(
                cluster,
                "C10",
                &object,
                response.value(cluster, 0)?.is_none_or(|read| read == value),
                "{id} has changed"
            ),
        }
        Ok(())
    }
}

impl Model for Versions {
    fn step<'m>(&'m self, cluster: &'m Cluster, client: &'m mut Client) -> LocalBoxFuture<'m, Result<()>> {
        Box::pin(async move {
            let count = self.0.borrow().len();
            if count == 0 || client.random.chance(350) {
                self.add(cluster, client).await;
                return Ok(());
            }
            let reach = if client.random.chance(800) { 3 } else { count };
            let place = recent(&mut client.random, count, reach);
            self.change(cluster, client, place).await
        })
    }

    fn verify<'m>(&'m self, cluster: &'m Cluster, node: &'m Node) -> LocalBoxFuture<'m, Result<Contents>> {
        Box::pin(async move {
            let (mut by_key, mut contents) = (BTreeMap::<String, Vec<Version>>::new(), Contents::new());
            self.0
                .borrow()
                .iter()
                .for_each(|version| by_key.entry(version.key.clone()).or_default().push(version.clone()));
            for (key, versions) in by_key {
                let listing =
                    Request::s3("GET", format!("/versions?versions&prefix={key}")).insist(cluster, node).await?.xml();
                let (path, mut found) = (format!("/versions/{key}"), Vec::new());
                let described =
                    |entry: &Element| format!("{} {} ", entry.text_of("VersionId"), entry.text_of("IsLatest"));
                let mut description: String =
                    listing.all("Version").chain(listing.all("DeleteMarker")).map(described).collect();
                for id in listing.all("Version").map(|entry| entry.text_of("VersionId")) {
                    let response = Request::s3("GET", format!("{path}?versionId={id}")).insist(cluster, node).await?;
                    let value = response.value(cluster, 0)?;
                    let is_written =
                        versions.iter().any(|version| Some(version.value) == value && version.put.may_be_done());
                    check!(
                        cluster,
                        "C7",
                        &path,
                        is_written && !found.contains(&value),
                        "no write explains {id}, {value:?}"
                    );
                    found.push(value);
                    if !response.header("x-amz-tagging-count").is_empty() {
                        let tags = Request::s3("GET", format!("{path}?tagging&versionId={id}"));
                        description += &tags.insist(cluster, node).await?.text();
                    }
                    description.extend(
                        ["x-amz-object-lock-mode", "x-amz-object-lock-legal-hold"].map(|name| response.header(name)),
                    );
                }
                for Version { id, value, put, locks, removals, .. } in versions {
                    let any_certain = |calls: &[Call]| calls.iter().any(|call| cluster.is_certain(call));
                    if found.contains(&Some(value)) {
                        let may_exist = !any_certain(&removals) || locks.iter().any(Call::may_be_done);
                        check!(cluster, "C4", &path, may_exist, "{id} was removed, and exists");
                    } else if cluster.is_certain(&put) {
                        check!(cluster, "C14", &path, !any_certain(&locks), "{id} was locked, and is missing");
                        check!(cluster, "C15", &path, removals.iter().any(Call::may_be_done), "{id} is missing");
                    }
                }
                contents.insert(path, description);
            }
            Ok(contents)
        })
    }
}
