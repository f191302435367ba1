//! Tests `FileContent` on an in-memory store. The tests compare a file's content with a `Vec<u8>` model, and check the
//! behaviour when the write budget (the memory that all files share for buffered writes) is exhausted.

use std::sync::atomic::Ordering;
use std::time::Duration;

use proptest::prelude::{any, prop_assert_eq, prop_oneof, proptest};
use proptest::strategy::Strategy;

use super::*;
use crate::attributes::FileKind;
use crate::testing::{OWNER, Store};

/// The size of the parts in which a file is buffered and uploaded. It can be tiny, because the in-memory store has no
/// minimum part size.
const PART: u64 = 16;

fn attributes() -> FileAttributes {
    FileAttributes::new(FileKind::File, 0o644, OWNER, 5)
}

#[derive(Debug, Clone)]
enum Step {
    Write(u64, Vec<u8>),
    Truncate(u64),
    Read(u64, u64),
    Commit,
    Reopen,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => (0u64..300, proptest::collection::vec(any::<u8>(), 1..50)).prop_map(|(at, data)| Step::Write(at, data)),
        1 => (0u64..320).prop_map(Step::Truncate),
        3 => (0u64..320, 1u64..60).prop_map(|(at, length)| Step::Read(at, length)),
        1 => proptest::strategy::Just(Step::Commit),
        1 => proptest::strategy::Just(Step::Reopen),
    ]
}

proptest! {
    /// After any sequence of operations, the file has the same bytes as a local file would. The budget is one to nine
    /// parts.
    #[test]
    fn a_file_has_what_was_written(
        steps in proptest::collection::vec(step(), 1..50),
        parts in 1u64..10,
        edits in any::<bool>(),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let (store, buffer) = (Arc::new(Store::default()), WriteBuffer::new(parts * PART));
            store.edits.store(edits, Ordering::Relaxed);
            let config = store.config(PART, &buffer);
            let mut file = FileContent::new(config.clone(), "k".to_owned(), attributes());
            let mut model: Vec<u8> = Vec::new();
            for step in steps {
                match step {
                    Step::Write(at, data) => {
                        let (start, end) = (at as usize, at as usize + data.len());
                        model.resize(model.len().max(end), 0);
                        model[start..end].copy_from_slice(&data);
                        file.write(at, &data).await.unwrap();
                    }
                    Step::Truncate(size) => {
                        model.resize(size as usize, 0);
                        file.truncate(size).await.unwrap();
                    }
                    Step::Read(at, length) => {
                        let start = model.len().min(at as usize);
                        let expected = &model[start..model.len().min((at + length) as usize)];
                        prop_assert_eq!(&file.read(at, length).await.unwrap()[..], expected);
                    }
                    Step::Commit => {
                        file.commit().await.unwrap();
                        prop_assert_eq!(store.content("k").unwrap(), &model);
                    }
                    Step::Reopen => {
                        file.commit().await.unwrap();
                        let head = config.client.head("b", "k").await.unwrap();
                        file = FileContent::open(config.clone(), "k".to_owned(), head.etag, head.size, attributes());
                    }
                }
                prop_assert_eq!(file.size(), model.len() as u64);
            }
            file.commit().await.unwrap();
            prop_assert_eq!(store.content("k").unwrap(), &model);
            prop_assert_eq!((buffer.used_bytes(), store.uploads()), (0, 0));
            Ok(())
        })?;
    }
}

#[tokio::test]
async fn truncating_a_file_during_the_upload_of_a_part_releases_the_memory() {
    let (store, buffer) = (Arc::new(Store::default()), WriteBuffer::new(PART));
    let file = FileContent::new(store.config(PART, &buffer), "k".to_owned(), attributes());
    file.write(0, &[1; PART as usize]).await.unwrap();
    file.truncate(0).await.unwrap();
    assert_eq!((buffer.used_bytes(), store.uploads()), (0, 0));
}

/// Small writes are buffered as pages. Pages are smaller than parts, so many small writes fit into a budget of eight
/// parts. If each write occupied a whole part, every eighth write would force a commit.
#[tokio::test]
async fn writes_in_many_places_are_stored_together() {
    const PARTS: u64 = 64;
    let (store, buffer) = (Arc::new(Store::default()), WriteBuffer::new(8 * PART));
    let file = FileContent::new(store.config(PART, &buffer), "k".to_owned(), attributes());
    let mut model = vec![0; (PARTS * PART) as usize];
    for number in 0..PARTS {
        let at = number * 37 % PARTS * PART + 3;
        model[at as usize] = number as u8;
        file.write(at, &[number as u8]).await.unwrap();
        assert!(buffer.used_bytes() <= 8 * PART);
    }
    assert_eq!(store.content("k"), None, "the writes forced a commit");
    file.truncate(PARTS * PART).await.unwrap();
    assert_eq!(file.read(0, PARTS * PART).await.unwrap(), model);
    file.commit().await.unwrap();
    assert_eq!((store.content("k").unwrap().to_vec(), buffer.used_bytes()), (model, 0));
}

/// Six writers with a budget of two parts, while the store accepts no bytes for a while.
#[tokio::test(start_paused = true)]
async fn writers_wait_while_uploads_fail_and_release_the_budget_afterwards() {
    let (store, buffer) = (Arc::new(Store::default()), WriteBuffer::new(2 * PART));
    store.is_full.store(true, Ordering::Relaxed);
    let writers: Vec<_> = (0..6)
        .map(|number| {
            let file = FileContent::new(store.config(PART, &buffer), format!("k{number}"), attributes());
            tokio::spawn(async move {
                for at in 0..20 * PART {
                    file.write(at, &[number]).await.unwrap();
                }
                file.commit().await.unwrap();
            })
        })
        .collect();
    for _ in 0..30 {
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert!(buffer.used_bytes() <= 2 * PART);
        assert!(writers.iter().all(|writer| !writer.is_finished()) && store.keys().is_empty());
    }
    store.is_full.store(false, Ordering::Relaxed);
    for writer in writers {
        writer.await.unwrap();
    }
    for number in 0..6 {
        assert_eq!(store.content(&format!("k{number}")).unwrap(), vec![number; 20 * PART as usize]);
    }
    assert_eq!((buffer.used_bytes(), buffer.is_contended(), store.uploads()), (0, false, 0));
}

#[tokio::test(start_paused = true)]
async fn a_failed_file_releases_its_memory_and_reports_the_error() {
    let (store, buffer) = (Arc::new(Store::default()), WriteBuffer::new(4 * PART));
    let file = FileContent::new(store.config(PART, &buffer), "k".to_owned(), attributes());
    store.is_full.store(true, Ordering::Relaxed);
    file.write(0, &[1; 8]).await.unwrap();
    for _ in 0..2 {
        assert!(matches!(file.commit().await, Err(FileError::Unavailable(_))));
    }
    assert!(file.read(0, 1).await.is_err() && buffer.used_bytes() == 0);
}

#[tokio::test]
async fn attributes_are_stored_without_the_content() {
    let (store, buffer) = (Arc::new(Store::default()), WriteBuffer::new(4 * PART));
    let file = FileContent::new(store.config(PART, &buffer), "k".to_owned(), attributes());
    file.write(0, &[1; 40]).await.unwrap();
    file.change_attributes(|attributes| attributes.permissions = 0o600).await;
    file.commit().await.unwrap();
    let mode = |store: &Store| store.metadata("k").into_iter().find(|(name, _)| name == "mode").unwrap().1;
    assert_eq!(mode(&store), 0o100_600.to_string());
    file.change_attributes(|attributes| attributes.permissions = 0o640).await;
    file.commit().await.unwrap();
    assert_eq!((mode(&store), store.content("k").unwrap().len()), (0o100_640.to_string(), 40));
}

/// One file, such as a log file, has a part in memory and is no longer written. Another file needs the memory.
#[tokio::test(start_paused = true)]
async fn an_idle_file_gives_its_memory_to_a_writer() {
    let (store, buffer) = (Arc::new(Store::default()), WriteBuffer::new(PART));
    let idle = Arc::new(FileContent::new(store.config(PART, &buffer), "idle".to_owned(), attributes()));
    idle.write(0, b"line").await.unwrap();
    assert!(!idle.is_commit_due(), "a file that was just written is not idle");
    let file = FileContent::new(store.config(PART, &buffer), "file".to_owned(), attributes());
    let writer = tokio::spawn(async move {
        file.write(0, &[1; 4 * PART as usize]).await.unwrap();
        file.commit().await.unwrap();
    });
    tokio::time::sleep(IDLE_AFTER).await;
    assert!(!writer.is_finished() && idle.is_commit_due());
    idle.commit_if_due().await.unwrap();
    writer.await.unwrap();
    assert_eq!((store.content("idle").unwrap(), store.content("file").unwrap().len()), ("line".into(), 4 * 16));
    assert_eq!(buffer.used_bytes(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_commit_fails_the_file_instead_of_leaving_a_gap() {
    let (store, buffer) = (Arc::new(Store::default()), WriteBuffer::new(4 * PART));
    let file = FileContent::new(store.config(PART, &buffer), "k".to_owned(), attributes());
    file.write(0, &[1; 20]).await.unwrap();
    store.is_full.store(true, Ordering::Relaxed);
    assert!(tokio::time::timeout(Duration::from_secs(1), file.commit()).await.is_err());
    store.is_full.store(false, Ordering::Relaxed);
    assert!(matches!(file.commit().await, Err(FileError::Failed(_))));
    // Let the background uploads of the parts finish.
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!((store.content("k"), buffer.used_bytes()), (None, 0));
}

#[tokio::test]
async fn an_exceeded_quota_fails_a_write_before_the_file_is_committed() {
    let (store, buffer) = (Arc::new(Store::default()), WriteBuffer::new(4 * PART));
    let file = FileContent::new(store.config(PART, &buffer), "k".to_owned(), attributes());
    file.write(0, &[1; 16]).await.unwrap();
    store.has_quota.store(true, Ordering::Relaxed);
    let mut written = 16;
    let error = loop {
        match file.write(written, &[1; 16]).await {
            Ok(()) => written += 16,
            Err(error) => break error,
        }
        tokio::task::yield_now().await;
        assert!(written < 100 * 16);
    };
    assert!(matches!(error, FileError::NoSpace(_)), "{error}");
    assert_eq!((file.commit().await, store.uploads()), (Err(error), 0));
}

#[tokio::test]
async fn a_file_stays_failed_when_its_upload_could_not_begin() {
    let (store, buffer) = (Arc::new(Store::default()), WriteBuffer::new(4 * PART));
    let file = FileContent::new(store.config(PART, &buffer), "k".to_owned(), attributes());
    // Two incomplete parts, so that only the commit begins an upload.
    file.write(PART - 1, &[1; 2]).await.unwrap();
    store.has_quota.store(true, Ordering::Relaxed);
    let error = file.commit().await.unwrap_err();
    store.has_quota.store(false, Ordering::Relaxed);
    assert_eq!((file.commit().await, store.content("k"), buffer.used_bytes()), (Err(error), None, 0));
}

/// Stores `text` as the file `k`, and opens that file twice, as two mounts would.
async fn opened_twice(store: &Arc<Store>, parts: u64, text: &'static str) -> [FileContent; 2] {
    let etag = store.client().put(("b", "k"), &[], text.into(), None).await.unwrap();
    [(); 2].map(|()| {
        let attributes = FileAttributes { id: 0, ..attributes() }; // as for every object that no mount has written
        let config = store.config(PART, &WriteBuffer::new(parts * PART));
        FileContent::open(config, "k".to_owned(), etag.clone(), text.len() as u64, attributes)
    })
}

async fn append_and_commit(file: &FileContent, text: &str) -> Result<(), FileError> {
    file.append(text.as_bytes()).await?;
    file.commit().await
}

#[tokio::test]
async fn an_open_file_reads_no_other_version() {
    let store = Arc::new(Store::default());
    let [reader, writer] = opened_twice(&store, 4, "old").await;
    writer.write(0, b"new").await.unwrap();
    writer.commit().await.unwrap();
    assert_eq!(reader.read(0, 3).await, Err(FileError::Changed));
    reader.change_attributes(|attributes| attributes.permissions = 0o600).await;
    assert_eq!(reader.commit().await, Err(FileError::Changed));
    // A rename must not make the reader take the new version for its own.
    reader.hold().await.unwrap().set_key("k".to_owned()).await;
    assert_eq!(reader.read(0, 3).await, Err(FileError::Changed));

    let tree = crate::FileTree::new(store.client(), "b", "", OWNER);
    assert_eq!(reader.refresh(|| tree.find("k"), false).await, Err(FileError::Changed));
    reader.refresh(|| tree.find("k"), true).await.unwrap();
    assert_eq!(reader.read(0, 3).await.unwrap(), "new");
}

#[tokio::test]
async fn a_commit_replaces_no_version_that_it_has_not_seen() {
    // One PUT, and a multipart upload.
    for size in [3, 2 * PART as usize] {
        let store = Arc::new(Store::default());
        let [first, second] = opened_twice(&store, 4, "old").await;
        second.write(0, &vec![2; size]).await.unwrap();
        append_and_commit(&first, "er").await.unwrap();
        assert_eq!(second.commit().await, Err(FileError::Changed));
        assert_eq!((store.content("k").unwrap(), store.uploads()), ("older".into(), 0));

        store.client().delete("b", "k").await.unwrap();
        assert_eq!((append_and_commit(&first, "x").await, store.content("k")), (Err(FileError::Changed), None));
    }
}

/// With a budget of one part, an append that crosses the end of a part is committed in two steps.
#[tokio::test(start_paused = true)]
async fn appends_of_two_mounts_are_merged() {
    for parts in [1, 4] {
        let store = Arc::new(Store::default());
        let files = opened_twice(&store, parts, "start ").await;
        let mut expected = "start ".to_owned();
        for number in 0..20 {
            let line = format!("line{number} ");
            append_and_commit(&files[number % 2], &line).await.unwrap();
            expected.push_str(&line);
            assert_eq!(store.content("k").unwrap(), expected);
        }
        assert_eq!((files[0].read(0, 1).await, store.uploads()), (Err(FileError::Changed), 0));
        assert_eq!(files[0].write(0, b"x").await, Err(FileError::Changed));
    }
}

#[tokio::test(start_paused = true)]
async fn an_append_with_an_unknown_outcome_is_not_merged_again() {
    let store = Arc::new(Store::default());
    let [file, _] = opened_twice(&store, 4, "a").await;
    *store.lost_response.lock() = Some("c");
    assert!(matches!(append_and_commit(&file, "b").await, Err(FileError::Failed(_))));
    assert_eq!(store.content("k").unwrap(), "abc");
}

#[tokio::test]
async fn a_write_keeps_the_attributes_that_another_mount_has_changed() {
    let store = Arc::new(Store::default());
    let [writer, other] = opened_twice(&store, 4, "a").await;
    other.change_attributes(|attributes| (attributes.permissions, attributes.gid) = (0o600, 7)).await;
    other.commit().await.unwrap();
    writer.change_attributes(|attributes| attributes.gid = 8).await;
    append_and_commit(&writer, "b").await.unwrap();
    let stored = crate::FileTree::new(store.client(), "b", "", OWNER).find("k").await.unwrap().attributes;
    assert_eq!((stored.permissions, stored.gid), (0o600, 8));
}
