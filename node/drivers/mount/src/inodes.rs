//! The inode numbers that the kernel knows, and the paths that they stand for. This module does no I/O.
//!
//! Invariants: a path keeps its inode number as long as the kernel refers to that number, unless the inode is
//! superseded; a number is not given to another file while the kernel refers to it.

use std::collections::{BTreeMap, BTreeSet};

use meridian_files::FileAttributes;

/// The number of the root.
pub const ROOT: u64 = 1;

#[derive(Debug)]
struct Node {
    /// `None` if the file was deleted. The inode remains while the file is open or the kernel refers to it.
    path: Option<String>,
    /// The kernel's reference count: the number of its lookups, minus the references that it has dropped with `forget`.
    lookups: u64,
    /// The size that the kernel has cached, in bytes.
    size: u64,
    /// The attributes that were last reported to the kernel, without the object's other metadata.
    attributes: Option<FileAttributes>,
    /// The last open was refused because the kernel had cached another size. See `Inodes::accepts_size`.
    is_refused: bool,
    /// The value of `Inodes::changes` when this mount last changed the file.
    changed: u64,
    /// When this mount last changed the entries of the directory, in nanoseconds since 1970.
    entries_ns: Option<i128>,
    /// When this mount last renamed the file, in nanoseconds since 1970.
    renamed_ns: Option<i128>,
    /// For a directory with the setgid bit: the group id that new entries in it inherit.
    group: Option<u32>,
}

impl Node {
    fn new(path: String) -> Self {
        Self {
            path: Some(path),
            lookups: 0,
            size: 0,
            attributes: None,
            is_refused: false,
            changed: 0,
            entries_ns: None,
            renamed_ns: None,
            group: None,
        }
    }
}

#[derive(Debug)]
pub struct Inodes {
    nodes: BTreeMap<u64, Node>,
    by_path: BTreeMap<String, u64>,
    /// The inodes that have a path, but are not in `by_path`. See `Inodes::supersede`.
    superseded: BTreeSet<u64>,
    /// The path whose inode was superseded last, until it is looked up again.
    refused_path: Option<String>,
    next: u64,
    changes: u64,
}

impl Inodes {
    pub fn new() -> Self {
        let root = Node::new(String::new());
        Self {
            nodes: [(ROOT, root)].into(),
            by_path: [(String::new(), ROOT)].into(),
            superseded: BTreeSet::new(),
            refused_path: None,
            next: ROOT + 1,
            changes: 0,
        }
    }

    /// The path of a number; `None` for deleted files and unknown numbers.
    pub fn path(&self, number: u64) -> Option<String> {
        self.nodes.get(&number)?.path.clone()
    }

    pub fn number(&self, path: &str) -> Option<u64> {
        self.by_path.get(path).copied()
    }

    /// Returns the inode number of a path, allocating one if needed, and counts one lookup by the kernel.
    pub fn look_up(&mut self, path: &str) -> u64 {
        self.look_up_as(path, None)
    }

    /// Like `look_up`. A new inode gets the number `stable`, unless a copy or an older version of the file has it.
    pub fn look_up_as(&mut self, path: &str, stable: Option<u64>) -> u64 {
        let number = self.by_path.get(path).copied().unwrap_or_else(|| {
            let number = stable.filter(|number| !self.nodes.contains_key(number)).unwrap_or(self.next);
            self.by_path.insert(path.to_owned(), number);
            // The kernel repeats a refused open only once, so `accepts_size` must not refuse it again.
            let is_refused = self.refused_path.take_if(|refused| refused == path).is_some();
            self.nodes.insert(number, Node { is_refused, ..Node::new(path.to_owned()) });
            self.next += 1;
            number
        });
        if let Some(node) = self.nodes.get_mut(&number) {
            node.lookups += 1;
        }
        number
    }

    /// Records that an open file is no longer the version that its path names. The next lookup gives the path a new
    /// inode, so that the kernel caches the pages of the two versions separately. The old inode keeps its path, which
    /// its locks need.
    pub fn supersede(&mut self, number: u64) {
        if let Some(path) = self.path(number)
            && self.superseded.insert(number)
        {
            self.by_path.remove(&path);
            self.refused_path = Some(path);
        }
    }

    pub fn is_superseded(&self, number: u64) -> bool {
        self.superseded.contains(&number)
    }

    /// Records the size that is reported to the kernel.
    pub fn note_size(&mut self, number: u64, size: u64) {
        if let Some(node) = self.nodes.get_mut(&number) {
            node.size = size;
        }
    }

    pub fn note_attributes(&mut self, number: u64, attributes: &FileAttributes) {
        if let Some(node) = self.nodes.get_mut(&number) {
            node.attributes = Some(FileAttributes { other: Vec::new(), ..attributes.clone() });
        }
    }

    /// The last attributes and the size of an inode that has lost its name.
    pub fn removed(&self, number: u64) -> Option<(FileAttributes, u64)> {
        let node = self.nodes.get(&number).filter(|node| node.path.is_none())?;
        Some((node.attributes.clone()?, node.size))
    }

    /// Records that the kernel has written up to the offset `end`. Such a write may increase the kernel's cached size.
    pub fn note_write(&mut self, number: u64, end: u64) {
        if let Some(node) = self.nodes.get_mut(&number) {
            node.size = node.size.max(end);
        }
    }

    /// Whether the kernel may open a file that has `size` bytes. If the kernel has cached another size, the open is
    /// refused, so that the kernel looks the file up again. The attempt after a refusal is always accepted, even if the
    /// sizes differ again. Without this exception, a continuously growing file could never be opened.
    pub fn accepts_size(&mut self, number: u64, size: u64) -> bool {
        let Some(node) = self.nodes.get_mut(&number) else { return true };
        node.is_refused = node.size != size && !node.is_refused;
        !node.is_refused
    }

    /// Records when the entries of a directory changed. This time is shown as the directory's modification time. With
    /// `None`, the modification time that is stored in the bucket applies again.
    pub fn note_entries(&mut self, number: u64, now_ns: Option<i128>) {
        if let Some(node) = self.nodes.get_mut(&number) {
            node.entries_ns = now_ns;
        }
    }

    pub fn entries_ns(&self, number: u64) -> Option<i128> {
        self.nodes.get(&number)?.entries_ns
    }

    pub fn renamed_ns(&self, number: u64) -> Option<i128> {
        self.nodes.get(&number)?.renamed_ns
    }

    /// Records that a file or directory was renamed to this path.
    pub fn note_rename(&mut self, path: &str, now_ns: i128) {
        if let Some(node) = self.by_path.get(path).and_then(|number| self.nodes.get_mut(number)) {
            node.renamed_ns = Some(now_ns);
        }
    }

    /// The group that a directory gives to new entries.
    pub fn group(&self, number: u64) -> Option<u32> {
        self.nodes.get(&number)?.group
    }

    pub fn note_group(&mut self, number: u64, group: Option<u32>) {
        if let Some(node) = self.nodes.get_mut(&number) {
            node.group = group;
        }
    }

    /// Records that this mount has changed a file.
    pub fn note_change(&mut self, number: u64) {
        self.changes += 1;
        if let Some(node) = self.nodes.get_mut(&number) {
            node.changed = self.changes;
        }
    }

    /// The number of changes by this mount until now.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// Whether this mount has changed a file since `Inodes::changes` returned the value `changes`.
    pub fn has_changed(&self, number: u64, changes: u64) -> bool {
        self.nodes.get(&number).is_some_and(|node| node.changed > changes)
    }

    /// Drops `count` of the kernel's references to an inode. The inode is removed with its last reference.
    pub fn forget(&mut self, number: u64, count: u64) {
        let Some(node) = self.nodes.get_mut(&number).filter(|_| number != ROOT) else { return };
        node.lookups = node.lookups.saturating_sub(count);
        if node.lookups > 0 {
            return;
        }
        let is_superseded = self.superseded.remove(&number);
        if let Some(Node { path: Some(path), .. }) = self.nodes.remove(&number).filter(|_| !is_superseded) {
            self.by_path.remove(&path);
        }
    }

    /// Records that a file or an empty directory was deleted.
    pub fn remove(&mut self, path: &str) {
        if let Some(node) = self.by_path.remove(path).and_then(|number| self.nodes.get_mut(&number)) {
            node.path = None;
        }
        for number in &self.superseded {
            if let Some(node) = self.nodes.get_mut(number) {
                node.path.take_if(|known| known == path);
            }
        }
    }

    /// Records that a file or directory was renamed, and updates all paths below it. An existing entry with the new
    /// name is deleted.
    pub fn rename(&mut self, from: &str, to: &str) {
        self.remove(to);
        let below = format!("{from}/");
        let is_moved = |path: &str| path == from || path.starts_with(&below);
        for number in &self.superseded {
            let path = self.nodes.get_mut(number).and_then(|node| node.path.as_mut());
            if let Some(path) = path.filter(|path| is_moved(path)) {
                path.replace_range(..from.len(), to);
            }
        }
        let moved: Vec<(String, u64)> = self
            .by_path
            .range(from.to_owned()..)
            .take_while(|(path, _)| path.starts_with(from))
            .filter(|(path, _)| is_moved(path))
            .map(|(path, number)| (path.clone(), *number))
            .collect();
        for (old, number) in moved {
            let new = format!("{to}{}", &old[from.len()..]);
            self.by_path.remove(&old);
            self.by_path.insert(new.clone(), number);
            if let Some(node) = self.nodes.get_mut(&number) {
                node.path = Some(new);
            }
            self.note_change(number);
        }
    }
}

/// The inode number for a file id. It is positive as a signed number, and above all numbers that are counted.
pub fn stable_number(id: u64) -> u64 {
    (id >> 2) | (1 << 62)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_does_not_share_the_stable_number() {
        let (mut inodes, stable) = (Inodes::new(), stable_number(7));
        assert_eq!(["a", "copy", "a"].map(|path| inodes.look_up_as(path, Some(stable)) == stable), [true, false, true]);
        inodes.remove("a");
        inodes.forget(stable, 1);
        assert_ne!(inodes.look_up_as("second", Some(stable)), stable, "the kernel still has the deleted file's pages");
        inodes.forget(stable, 1);
        assert_eq!(inodes.look_up_as("third", Some(stable)), stable);
    }

    #[test]
    fn inode_numbers_survive_renames_and_are_not_reused() {
        let mut inodes = Inodes::new();
        let [a, b, near, c] = ["a", "a/b", "a-1", "c"].map(|path| inodes.look_up(path));
        assert_eq!((inodes.look_up("a/b"), inodes.number("a-1")), (b, Some(near)));
        inodes.rename("a", "c");
        assert_eq!(
            [a, b, near, c].map(|number| inodes.path(number)),
            [Some("c".to_owned()), Some("c/b".to_owned()), Some("a-1".to_owned()), None]
        );
        inodes.remove("c/b");
        let new = inodes.look_up("c/b");
        assert!(new != b && inodes.path(b).is_none(), "a new file reused a deleted file's number");
        inodes.forget(new, 1);
        assert_eq!((inodes.number("c/b"), inodes.path(new)), (None, None));
        inodes.forget(ROOT, 9);
        assert_eq!(inodes.path(ROOT).as_deref(), Some(""));
    }

    #[test]
    fn a_superseded_inode_keeps_its_path_and_the_path_gets_a_new_inode() {
        let mut inodes = Inodes::new();
        let old = inodes.look_up("a/f");
        inodes.supersede(old);
        let new = inodes.look_up("a/f");
        assert!(new != old && inodes.accepts_size(new, 7), "the repeated open was refused");
        inodes.rename("a", "b");
        assert_eq!((inodes.path(old).as_deref(), inodes.number("b/f")), (Some("b/f"), Some(new)));
        inodes.forget(old, 1);
        assert_eq!((inodes.number("b/f"), inodes.is_superseded(old)), (Some(new), false));
    }

    #[test]
    fn an_open_is_refused_once_if_the_cached_size_is_stale() {
        let mut inodes = Inodes::new();
        let file = inodes.look_up("f");
        inodes.note_size(file, 5);
        inodes.note_write(file, 8);
        inodes.note_write(file, 2);
        assert!(inodes.accepts_size(file, 8));
        assert_eq!([9, 10, 9].map(|size| inodes.accepts_size(file, size)), [false, true, false]);
    }
}
