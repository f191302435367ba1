//! An append keeps only chunks that no other key can get (`chunks-stay-with-their-key`).

use anyhow::Result;
use bytes::Bytes;

use super::{
    Contents, OLD, await_reclaim, begin, delete_all, delete_snapshots, expect, release_all, rename_all, snapshot, write,
};
use crate::history::Value;
use crate::journal::check;
use crate::scenarios::scene::{Scene, pass};
use crate::scenarios::{Scenario, scenario, shape};
use crate::snapshots::append;

pub fn all() -> Vec<Scenario> {
    vec![
        scenario!(appends_before_renames, shape(2, 1).partitions(2), SharedRenamedInPlace),
        scenario!(appends_beside_renames, shape(2, 1).partitions(2), ForeignChunksKept),
        scenario!(appends_at_one_offset, shape(1, 1), EditUnconditional),
    ]
}

fn extended(bytes: &[u8], tail: Value) -> Bytes {
    [bytes, &tail.bytes()[..]].concat().into()
}

/// Appends like a mount in `place`, and so little that the old chunks are worth keeping.
async fn append_to_all(scene: Scene<'_>, place: &str, contents: &Contents) -> Result<Contents> {
    let tail = Value(100);
    for (key, bytes) in contents {
        let request = append(&format!("/bucket/{key}"), bytes.len(), tail.bytes());
        scene.call(place, request.header("meridian-conditions", "local"), 200).await?;
    }
    Ok(contents.iter().map(|(key, bytes)| (key.clone(), extended(bytes, tail))).collect())
}

/// The versions before the appends outlive some of the new names, and the other new names outlive those versions.
async fn appends_before_renames(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    let old = write(scene, "dc-a", "bucket", OLD).await?;
    snapshot(scene, "dc-a", "old").await?;
    pass(61).await; // within a minute, the protection of repeated requests would spare the chunks too
    let appended = append_to_all(scene, "dc-a", &old).await?;
    let mut renamed = rename_all(scene, &appended).await?;
    for key in renamed.split_off("4").into_keys() {
        scene.delete("dc-a", &key).await?;
    }
    await_reclaim(scene).await?;
    expect(scene, "bucket--at-old", &old).await?;
    let appended = append_to_all(scene, "dc-a", &renamed).await?;
    delete_snapshots(scene).await?;
    await_reclaim(scene).await?;
    expect(scene, "bucket", &appended).await?;
    release_all(scene).await
}

/// dc-b can't know that dc-a has given the chunks to other keys, and has deleted those.
async fn appends_beside_renames(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    let old = write(scene, "dc-a", "bucket", OLD).await?;
    scene.settle().await?;
    let cut = scene.cut_off(&scene.at("dc-b"))?;
    rename_all(scene, &old).await?;
    delete_all(scene, "dc-a", "bucket").await?;
    pass(1).await;
    let appended = append_to_all(scene, "dc-b", &old).await?;
    scene.heal_links(cut)?;
    await_reclaim(scene).await?;
    expect(scene, "bucket", &appended).await
}

/// Both have read the same version. The loser discards its own chunk, and not those that it wanted to keep.
async fn appends_at_one_offset(scene: Scene<'_>) -> Result<()> {
    let (old, tails, node) = (Value(OLD.start), [Value(100), Value(200)], scene.node("dc-a"));
    begin(scene).await?;
    scene.put("dc-a", "key", old.0).await?;
    let [one, other] = tails.map(|tail| append("/bucket/key", old.0, tail.bytes()));
    let (one, other) = (one.send_half(scene.0, &node).await?, other.send_half(scene.0, &node).await?);
    pass(1).await;
    let done = tokio::try_join!(one.finish(), other.finish())?;
    check!(scene, "C2", "/bucket/key", done.0 != done.1, "exactly one append must succeed: {done:?}");
    await_reclaim(scene).await?;
    let bytes = extended(&old.bytes(), tails[usize::from(done.1)]);
    expect(scene, "bucket", &Contents::from([("key".to_owned(), bytes)])).await?;
    release_all(scene).await
}
