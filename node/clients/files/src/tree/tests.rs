//! Tests of the directory tree against an in-memory store.

use std::sync::atomic::Ordering;

use super::renaming::rename_record;
use super::*;
use crate::testing::{OWNER, Store};

fn file() -> FileAttributes {
    FileAttributes { id: 9, ..FileAttributes::new(FileKind::File, 0o640, OWNER, 7) }
}

fn tree(store: &Arc<Store>, root: &str) -> FileTree {
    FileTree::new(store.client(), "b", root, OWNER)
}

async fn names(tree: &FileTree, path: &str) -> Vec<String> {
    tree.list(path).await.unwrap().into_iter().map(|entry| entry.name).collect()
}

#[tokio::test]
async fn keys_are_files_in_directories() {
    let store = Arc::new(Store::default());
    let all = tree(&store, "");
    for path in ["a/one", "a/two/three", "a-b", "c"] {
        all.make_file(path, &file(), Bytes::from_static(b"x")).await.unwrap();
    }
    assert_eq!(all.make_file("c", &file(), Bytes::new()).await, Err(FileError::Exists));
    assert_eq!(
        (names(&all, "").await, names(&all, "a").await),
        (vec!["a".into(), "a-b".into(), "c".into()], vec!["one".to_owned(), "two".to_owned()])
    );
    assert_eq!(all.find("a").await.unwrap().attributes.kind, FileKind::Directory);
    assert_eq!(all.find("a/one").await.unwrap().attributes, file());
    assert_eq!(all.list("nothing").await, Err(FileError::NotFound));
    assert_eq!(all.list("c").await, Err(FileError::NotDirectory));
    assert_eq!(all.key(".meridian/locks"), Err(FileError::BadName));
    assert_eq!(names(&tree(&store, "/a/"), "").await, ["one", "two"]);
}

#[tokio::test]
async fn a_directory_remains_after_its_last_file_is_removed() {
    let store = Arc::new(Store::default());
    let all = tree(&store, "");
    all.make_file("a/b/c", &file(), Bytes::new()).await.unwrap();
    assert_eq!(all.remove_directory("a/b").await, Err(FileError::NotEmpty));
    assert_eq!(all.remove_file("a/b").await, Err(FileError::IsDirectory));
    all.remove_file("a/b/c").await.unwrap();
    assert_eq!(names(&all, "a").await, ["b"]);
    all.remove_directory("a/b").await.unwrap();
    assert!(names(&all, "a").await.is_empty());
}

#[tokio::test]
async fn renames_follow_posix() {
    let store = Arc::new(Store::default());
    let all = tree(&store, "");
    for number in 0..40 {
        all.make_file(&format!("old/{number}"), &file(), Bytes::from(vec![number])).await.unwrap();
    }
    all.make_file("f", &file(), Bytes::new()).await.unwrap();
    assert_eq!(all.rename("f", "old", false).await, Err(FileError::IsDirectory));
    assert_eq!(all.rename("old", "f", false).await, Err(FileError::NotDirectory));
    assert_eq!(all.rename("f", "old/1", true).await, Err(FileError::Exists));
    assert_eq!(all.rename("old", "old/sub", false).await, Err(FileError::BadName));
    all.rename("f", "old/1", false).await.unwrap();
    all.rename("old", "new", false).await.unwrap();
    assert_eq!((names(&all, "new").await.len(), all.find("old").await), (40, Err(FileError::NotFound)));
    assert!(store.content("new/1").unwrap().is_empty() && store.content("new/2").unwrap() == [2][..]);
    assert!(store.keys().iter().all(|key| !key.starts_with(RESERVED)));
}

#[tokio::test]
async fn repeating_an_interrupted_directory_rename_completes_it() {
    let store = Arc::new(Store::default());
    let all = tree(&store, "");
    for path in ["old/a", "new/b"] {
        all.make_file(path, &file(), Bytes::new()).await.unwrap();
    }
    assert_eq!(all.rename("old", "new", false).await, Err(FileError::NotEmpty));
    let record = rename_record("old", "new");
    all.client().put(("b", &record), &[], Bytes::new(), None).await.unwrap();
    all.rename("old", "new", true).await.unwrap();
    assert_eq!(
        (names(&all, "new").await, all.find("old").await),
        (vec!["a".into(), "b".into()], Err(FileError::NotFound))
    );
}

#[tokio::test]
async fn a_directory_rename_replaces_no_file_that_appears_meanwhile() {
    let store = Arc::new(Store::default());
    let all = tree(&store, "");
    for path in ["old/a", "old/b", "old/c", "new/b", "new/d"] {
        all.make_file(path, &file(), Bytes::from(path)).await.unwrap();
    }
    let before = store.keys();
    // `rename` has found `new` missing, and another client has filled it since.
    assert_eq!((all.rename_directory("old", "new", false).await, store.keys()), (Err(FileError::Exists), before));
    assert_eq!(store.content("new/b").unwrap(), "new/b");
}

#[tokio::test]
async fn a_refused_directory_rename_leaves_everything_as_it_was() {
    let store = Arc::new(Store::default());
    let all = tree(&store, "");
    for name in ["old", "new"] {
        all.make_directory(name, &FileAttributes::new(FileKind::Directory, 0o700, OWNER, 7)).await.unwrap();
    }
    for number in 10..90 {
        all.make_file(&format!("old/{number}"), &file(), Bytes::new()).await.unwrap();
    }
    let before = store.keys();
    // The moved files could not return here, so the refusal must be found first.
    *store.denied.lock() = vec!["PUT new/70", "PUT old/"];
    assert!(matches!(all.rename("old", "new", false).await, Err(FileError::Denied(_))));
    assert_eq!(store.keys(), before);
    store.denied.lock().clear();
    *store.too_large.lock() = Some("new/70");
    assert!(matches!(all.rename("old", "new", false).await, Err(FileError::NoSpace(_))));
    assert_eq!(store.keys(), before);
    let long = "n".repeat(OBJECT_KEY_LENGTH_MAX - 2);
    assert_eq!((all.rename("old", &long, false).await, store.keys()), (Err(FileError::LongName), before));
}

#[tokio::test]
async fn removing_and_renaming_need_neither_space_nor_the_reserved_keys() {
    let store = Arc::new(Store::default());
    let all = tree(&store, "");
    for path in ["logs/one", "logs/two"] {
        all.make_file(path, &file(), Bytes::new()).await.unwrap();
    }
    *store.denied.lock() = vec![RESERVED];
    all.rename("logs", "old", false).await.unwrap();
    all.remove_file("old/one").await.unwrap();
    assert_eq!(store.keys(), ["old/two"], "a marker was created for a directory that still has a file");
    store.has_quota.store(true, Ordering::Relaxed);
    all.remove_file("old/two").await.unwrap();
    assert!(store.keys().is_empty());
}

#[tokio::test]
async fn locks_are_shared_between_mounts() {
    use crate::lock_file::Locks;
    use crate::lock_table::{LockKind, LockRange};
    let store = Arc::new(Store::default());
    let [one, other] = [(); 2].map(|()| Locks::new(store.client(), Arc::from("b")));
    let (range, kind) = (LockRange { start: 0, end: 9 }, LockKind::Exclusive);
    one.lock("k", (1, 100), range, kind).await.unwrap();
    assert_eq!(other.lock("k", (1, 200), range, kind).await, Err(FileError::Locked));
    assert_eq!(other.test("k", 1, range, LockKind::Shared).await.unwrap().unwrap().process, 100);
    one.rename("k", "new").await.unwrap();
    other.lock("k", (1, 200), range, kind).await.unwrap();
    assert_eq!(other.lock("new", (1, 200), range, kind).await, Err(FileError::Locked));
    one.unlock("new", 1, range).await.unwrap();
    other.lock("new", (1, 200), range, kind).await.unwrap();
    assert!(one.test("new", 1, range, kind).await.unwrap().is_some());
}

#[tokio::test]
async fn a_lease_is_lost_with_its_locks_and_follows_a_rename() {
    use crate::lock_file::Locks;
    use crate::lock_table::{LockKind, LockRange};
    let store = Arc::new(Store::default());
    let (locks, range) = (Locks::new(store.client(), Arc::from("b")), LockRange { start: 0, end: 9 });
    let lock = async |key, owner| {
        locks.lock(key, (owner, 100), range, LockKind::Shared).await.unwrap();
        locks.lease(key).unwrap()
    };
    let released = lock("k", 1).await;
    locks.unlock("k", 1, range).await.unwrap();
    let moved = lock("k", 1).await;
    locks.rename("k", "new").await.unwrap();
    assert!(!locks.is_lost(&released) && !locks.is_lost(&moved));
    // Any client can delete the objects.
    for key in store.keys() {
        store.client().delete("b", &key).await.unwrap();
    }
    let later = lock("new", 2).await;
    assert_eq!([released, moved, later].map(|lease| locks.is_lost(&lease)), [false, true, false]);
}
