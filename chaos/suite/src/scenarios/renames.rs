//! A rename leaves each object with exactly one name and with its bytes (`one-owner-after-a-move`).

use anyhow::{Result, ensure};
use meridian_simulator::Link;

use super::objects::LEGAL_HOLD;
use super::scene::{SIZES, Scene, pass, request, rows};
use super::{Scenario, scenario, shape};
use crate::requests::Request;
use crate::testbed::BULK_CUT;

/// By then, reclaim has deleted whatever it would.
const RECLAIM_SECONDS: u64 = 40;

pub fn all() -> Vec<Scenario> {
    let two = || shape(2, 1).partitions(2);
    vec![
        scenario!(renames_during_a_cut, two(), MovedBytesReclaimed),
        scenario!(rename_of_a_version_that_is_locked_elsewhere, two()),
        scenario!(renamed_copies_lost_with_their_datacenter, two(), RenameIsCopyAndDelete),
        scenario!(renamed_copies_lost_with_a_node, shape(2, 3).groups(2).code([1, 0, 0])),
    ]
}

async fn begin_with_objects(scene: Scene<'_>, writer: &str) -> Result<()> {
    scene.begin().await?;
    scene.put_all(writer, "old", SIZES).await?;
    pass(15).await;
    Ok(())
}

/// Uses the nodes of dc-a in turn.
async fn rename_all(scene: Scene<'_>) -> Result<()> {
    for (size, node) in SIZES.zip(scene.at("dc-a").iter().cycle()) {
        let rename = request("PUT", &format!("new/{size}?renameObject"));
        scene.call(&node.machine.name, rename.header("x-amz-rename-source", format!("old/{size}")), 200).await?;
    }
    Ok(())
}

/// No bytes are copied. They stay when the old names are deleted or overwritten, and go with the new names.
async fn renames_during_a_cut(scene: Scene<'_>) -> Result<()> {
    begin_with_objects(scene, "dc-a").await?;
    let cut = scene.impair("dc-a", "dc-b", Link::CUT)?;
    rename_all(scene).await?;
    scene.delete("dc-b", "old/20000").await?;
    scene.put("dc-b", "old/20001", 1).await?;
    scene.heal_links(cut)?;
    pass(RECLAIM_SECONDS).await;
    // Every fourth value compresses to almost nothing.
    let all = SIZES.filter(|size| size % 4 != 3).sum::<usize>() as u64;
    let written = scene.volume_bytes("dc-a", "primary", "length").await;
    ensure!(written > all && written < all + all / 10, "{written} bytes were written for objects of {all} bytes");
    for place in ["dc-a", "dc-b"] {
        ensure!(scene.list(place, "old/").await?.keys().eq(["old/20001"]), "{place} has other old names");
        scene.expect_all(place, "new", SIZES).await?;
    }
    for size in SIZES {
        scene.delete("dc-b", &format!("new/{size}")).await?;
    }
    scene.until(async || scene.volume_bytes("dc-a", "primary", "live_bytes").await, |live| *live == 0).await.map(drop)
}

async fn rename_of_a_version_that_is_locked_elsewhere(scene: Scene<'_>) -> Result<()> {
    let versioning = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
    let lock = "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled></ObjectLockConfiguration>";
    begin_with_objects(scene, "dc-a").await?;
    let cut = scene.impair("dc-a", "dc-b", Link::CUT)?;
    for (part, document) in [("?versioning", versioning), ("?object-lock", lock), ("/old/20000?legal-hold", LEGAL_HOLD)]
    {
        scene.call("dc-b", Request::s3("PUT", format!("/bucket{part}")).document(document), 200).await?;
    }
    rename_all(scene).await?;
    scene.delete("dc-a", "new/20000").await?;
    scene.heal_links(cut)?;
    pass(RECLAIM_SECONDS).await;
    scene.expect("dc-a,dc-b", "old/20000", Some(20_000)).await
}

/// dc-a did not write the objects, so it copies them. Only the rows of the copies reach dc-b. Returns the cut.
async fn rename_without_mirrors(scene: Scene<'_>) -> Result<usize> {
    begin_with_objects(scene, "dc-b").await?;
    let cut = scene.impair_links(&scene.at("dc-b"), &scene.at("dc-a"), false, BULK_CUT)?;
    rename_all(scene).await?;
    pass(5).await;
    ensure!(scene.list("dc-b", "old/").await?.is_empty(), "the renames have not arrived");
    Ok(cut)
}

async fn renamed_copies_lost_with_their_datacenter(scene: Scene<'_>) -> Result<()> {
    rename_without_mirrors(scene).await?;
    scene.forget("dc-b", "dc-a").await?;
    pass(RECLAIM_SECONDS).await;
    ensure!(scene.list("dc-b", "new/").await?.is_empty(), "a new name has stayed without its bytes");
    scene.expect_all("dc-b", "old", SIZES).await
}

async fn renamed_copies_lost_with_a_node(scene: Scene<'_>) -> Result<()> {
    let cut = rename_without_mirrors(scene).await?;
    let volumes = scene.json("dc-a", "volume list").await;
    let written = |node: &str| -> u64 {
        let copies = rows(&volumes).flat_map(|volume| rows(&volume["copies"]));
        copies.filter(|copy| copy["node"] == node).filter_map(|copy| copy["length"].as_u64()).sum()
    };
    let lost = if written("dc-a-2") > written("dc-a-3") { "dc-a-2" } else { "dc-a-3" };
    scene.retire(&scene.at(lost)).await?;
    scene.heal_links(cut)?;
    scene.run("dc-a", &format!("node remove --lost {lost}")).await?;
    for place in ["dc-a", "dc-b"] {
        scene.until(async || scene.list(place, "old/").await.unwrap_or_default().len(), |names| *names > 0).await?;
    }
    pass(RECLAIM_SECONDS).await;
    let old = scene.list("dc-b", "old/").await?;
    for size in SIZES {
        let folder = if old.contains_key(&format!("old/{size}")) { "old" } else { "new" };
        scene.expect("dc-b-1", &format!("{folder}/{size}"), Some(size)).await?;
        // The operator cleans up, because a new name whose bytes are lost stays in the listing.
        scene.delete("dc-b", &format!("new/{size}")).await?;
    }
    Ok(())
}
