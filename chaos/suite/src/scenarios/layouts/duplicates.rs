//! Equal chunks within a segment.

use std::ops::Range;

use anyhow::{Result, ensure};

use super::{convert, expect_stored, segment_bytes};
use crate::history::Value;
use crate::scenarios::scene::{Scene, request};

/// Copies are read directly and by a decode. Then the first ones are deleted, and the rest is compacted and returns to
/// whole files. The contents are small or large, and differ only in their last byte.
pub async fn duplicates_outlive_their_original(scene: Scene<'_>) -> Result<()> {
    let content = |key: usize| [&Value([20_000, 100_000][key % 2]).bytes()[..], &[(key % 4) as u8]].concat();
    let read = async |keys: Range<usize>| {
        for key in keys {
            let body = scene.insist("dc-a", request("GET", &key.to_string())).await?.body;
            ensure!(body == content(key), "{key} has other bytes");
        }
        Ok(())
    };
    scene.begin().await?;
    for key in 0..40 {
        scene.call("dc-a", request("PUT", &key.to_string()).body(content(key)), 200).await?;
    }
    ensure!(scene.json("dc-a", "bucket show bucket").await["duplicates"]["bytes"] == 18 * 120_002);
    convert(scene, "2+1").await?;
    let before = scene.until(async || segment_bytes(scene).await, |it| (720_000..750_000).contains(it)).await?;
    for node in ["dc-a-2", "dc-a-3"] {
        scene.kill(node).await?;
        read(0..40).await?;
        scene.start(node);
        scene.settle().await?;
    }
    for key in 0..26 {
        scene.delete("dc-a", &key.to_string()).await?;
    }
    scene.until(async || segment_bytes(scene).await, |after| (1..before).contains(after)).await?;
    read(26..40).await?;
    convert(scene, "none").await?;
    expect_stored(scene, "dc-a", (0, 0)).await?;
    read(26..40).await
}
