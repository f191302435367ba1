//! Names that are created in several datacenters at once (`creators-ask-first`, `no-shared-name`).

use std::time::Duration;

use anyhow::{Result, ensure};
use futures::future::join_all;
use meridian_simulator::Link;

use super::scene::{Scene, mentions, pass};
use super::{Scenario, scenario, shape};
use crate::history::Value;
use crate::plan::Settings;
use crate::requests::{Request, Sender};
use crate::workloads::{ANN, BEN, buckets_of, create_accounts};

const SITES: [&str; 3] = ["dc-a", "dc-b", "dc-c"];

pub fn all() -> Vec<Scenario> {
    vec![
        scenario!(creators_race_for_a_name, Settings { distance_ms: 100, ..shape(3, 1) }, ReservationIgnored),
        scenario!(one_owner_creates_a_bucket_in_all_datacenters, Settings { distance_ms: 100, ..shape(3, 1) }),
        scenario!(two_accounts_create_a_bucket_during_a_cut, shape(2, 1), OwnersMerged),
        scenario!(two_people_get_one_user_name_during_a_cut, shape(2, 1), OwnersMerged),
    ]
}

async fn begin(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    create_accounts(&scene).await?;
    pass(5).await;
    scene.settle().await
}

/// Of each kind of name, exactly one creation succeeds.
async fn creators_race_for_a_name(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    let create = |place, owner| scene.send(place, Request::s3("PUT", "/photos").by(owner));
    let responses = join_all([create("dc-b", ANN), create("dc-c", BEN), create("dc-a", Sender::Administrator)]).await;
    let mut statuses: Vec<u16> = responses.iter().map(|response| response.status).collect();
    statuses.sort_unstable();
    ensure!(statuses == [200, 409, 409], "the creators of a bucket got {statuses:?}");
    for line in ["user create bob", "group create staff", "kms create books", "bucket fork bucket copy"] {
        let outcomes = join_all(SITES.map(async |place| scene.command(Some(&scene.node(place)), line).await)).await;
        ensure!(outcomes.iter().flatten().count() == 1, "{outcomes:?}");
    }
    Ok(())
}

async fn one_owner_creates_a_bucket_in_all_datacenters(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    let create_and_write = async |(place, size): (&str, usize)| {
        let created = scene.send(place, Request::s3("PUT", "/photos").by(ANN)).await;
        ensure!(created.status == 200 || created.text().contains("BucketAlreadyOwnedByYou"), "{}", created.summary());
        scene.call(place, Request::put(&format!("/photos/{size}"), Value(size)).by(ANN), 200).await
    };
    join_all(SITES.into_iter().zip(1..).map(create_and_write)).await.into_iter().collect::<Result<Vec<_>>>()?;
    scene.settle().await?;
    let listed = scene.insist("dc-b", Request::s3("GET", "/photos").by(ANN)).await?.listed();
    ensure!(listed.len() == SITES.len(), "{listed:?}");
    Ok(())
}

/// The policy of the later bucket opens only that bucket. The check ends when it is deleted.
async fn two_accounts_create_a_bucket_during_a_cut(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    let cut = scene.impair("dc-a", "dc-b", Link::CUT)?;
    for (place, owner, size) in [("dc-a", ANN, 1), ("dc-b", BEN, 2)] {
        let created = scene.call(place, Request::s3("PUT", "/photos").by(owner), 200).await?.call;
        ensure!(created.ended - created.began < Duration::from_secs(3), "the creation has waited for the other side");
        scene.call(place, Request::put(&format!("/photos/{size}"), Value(size)).by(owner), 200).await?;
    }
    let policy = r#"{"Statement":[{"Effect":"Allow","Principal":"*","Action":"s3:GetObject",
        "Resource":"arn:aws:s3:::photos/*"}]}"#;
    scene.call("dc-b", Request::s3("PUT", "/photos?policy").document(policy).by(BEN), 204).await?;
    scene.heal_links(cut)?;
    let verify_and_delete = async {
        let [aside] =
            buckets_of(&scene, &scene.node("dc-a"), BEN, "photos").await?.try_into().unwrap_or([String::new()]);
        ensure!(aside.starts_with("photos--taken-"), "the later bucket is called {aside:?}");
        scene.run("dc-a", "replication wait --in dc-a,dc-b").await?;
        for place in ["dc-a", "dc-b"] {
            let get = |bucket: &str, size: usize, by| Request::s3("GET", format!("/{bucket}/{size}")).by(by);
            scene.call(place, get("photos", 1, ANN), 200).await?;
            scene.call(place, get("photos", 2, ANN), 404).await?;
            scene.call(place, get("photos", 1, BEN), 404).await?;
            scene.call(place, get("photos", 2, BEN), 200).await?;
            let listed = scene.call(place, Request::s3("GET", "/photos").by(BEN), 200).await?.listed();
            ensure!(listed.keys().eq(["2"]), "the later owner lists {listed:?}");
            let copy = Request::s3("PUT", "/photos/copy").header("x-amz-copy-source", "photos/2");
            scene.call(place, copy.by(BEN), 200).await?;
            scene.call(place, Request::s3("DELETE", "/photos/copy").by(BEN), 204).await?;
            scene.call(place, get("photos", 1, Sender::Anonymous), 403).await?;
            scene.call(place, get(&aside, 2, Sender::Anonymous), 200).await?;
            scene.call(place, Request::s3("GET", format!("/{aside}")).by(ANN), 403).await?;
        }
        scene.call("dc-a", Request::s3("PUT", "/other--taken-0123456789ab").by(ANN), 400).await?;
        scene.call("dc-a", Request::s3("DELETE", format!("/{aside}/2")).by(BEN), 204).await?;
        scene.insist("dc-a", Request::s3("DELETE", format!("/{aside}")).by(BEN)).await.map(drop)
    };
    scene.raises("dc-a", &["name-taken"], verify_and_delete).await
}

async fn two_people_get_one_user_name_during_a_cut(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    let cut = scene.impair("dc-a", "dc-b", Link::CUT)?;
    let guest = Sender::User { access_key: "KEYOFGUEST", secret_key: "the-secret" };
    scene.run("dc-a", "user create bob --admin --access-key KEYOFADMIN --secret-key the-secret").await?;
    scene.run("dc-b", "user create bob --access-key KEYOFGUEST --secret-key the-secret").await?;
    scene.call("dc-b", Request::s3("PUT", "/diary").by(guest), 200).await?;
    scene.heal_links(cut)?;
    let verify_and_delete = async {
        scene.call("dc-a", Request::s3("GET", "/bucket").by(guest), 403).await?;
        scene.insist("dc-a", Request::s3("GET", "/diary").by(guest)).await?;
        ensure!(!mentions(&scene.json("dc-a", "user show bob").await, "KEYOFGUEST"), "the first user has both keys");
        let checks = crate::protection::checks_at(&scene, &scene.node("dc-a")).await;
        for (_, aside) in checks.iter().filter(|(id, _)| id == "name-taken") {
            scene.run("dc-a", "bucket set diary --owner ann").await?;
            scene.run("dc-a", &format!("user delete {aside}")).await?;
        }
        Ok(())
    };
    scene.raises("dc-a", &["name-taken"], verify_and_delete).await
}
