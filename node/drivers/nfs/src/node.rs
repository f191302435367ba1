//! The files that clients use, in memory. Except for buffered writes, this is a cache.
//!
//! Invariant: a node stays in the table while a request, a node below it or its buffered writes refer to it. So a file
//! has one node.

use std::collections::BTreeMap;
use std::sync::Arc;

use meridian_files::{FileContent, Found};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::failure::Failure;
use crate::handle::Handle;
use crate::wire::NS_PER_S;

/// At this size, the table drops the older half of its unused nodes.
const NODES_MAX: usize = 65_536;

pub struct Node {
    pub handle: Handle,
    /// Held while the file is changed, or read again from the store.
    pub turn: tokio::sync::Mutex<()>,
    pub state: Mutex<NodeState>,
}

pub struct NodeState {
    /// The directory and the name. `None` for the root.
    pub location: Option<(Arc<Node>, String)>,
    pub found: Found,
    /// When `found` was current. `None` if it is in doubt, or from a listing, which has only a part of the metadata.
    pub checked: Option<Instant>,
    pub content: Option<Arc<FileContent>>,
    /// The time of the last write, while `content` has writes that are not stored.
    pub written: Option<Instant>,
    /// A task stores the writes if no client commits them.
    pub is_watched: bool,
    /// Why that task has discarded writes. The next COMMIT reports it.
    pub unreported: Option<Failure>,
    /// The last attempt to store the file has failed for an unknown reason.
    pub has_failed: bool,
    /// The node has left the table.
    pub is_forgotten: bool,
    /// The directory has a record with its location.
    pub is_recorded: bool,
    /// The fingerprint of a directory's entries, and when it must be read again.
    pub fingerprint: Option<(u64, Instant)>,
    /// When this process last changed the directory's entries, in nanoseconds since 1970.
    pub entries_ns: Option<i128>,
}

impl Node {
    pub fn new(handle: Handle, location: Option<(Arc<Node>, String)>, found: Found, checked: Option<Instant>) -> Self {
        let state = NodeState {
            location,
            found,
            checked,
            content: None,
            written: None,
            is_watched: false,
            unreported: None,
            has_failed: false,
            is_forgotten: false,
            is_recorded: false,
            fingerprint: None,
            entries_ns: None,
        };
        Self { handle, turn: tokio::sync::Mutex::default(), state: Mutex::new(state) }
    }

    pub fn number(&self) -> u64 {
        self.handle.number
    }

    pub fn location(&self) -> Option<(Arc<Node>, String)> {
        self.state.lock().location.clone()
    }

    pub fn is_at(&self, directory: &Node, name: &str) -> bool {
        self.state
            .lock()
            .location
            .as_ref()
            .is_some_and(|location| location.0.number() == directory.number() && location.1 == name)
    }

    pub fn path(&self) -> String {
        let locations = std::iter::successors(self.location(), |(directory, _)| directory.location());
        let mut names: Vec<String> = locations.map(|(_, name)| name).collect();
        names.reverse();
        names.join("/")
    }

    pub fn is_dirty(&self) -> bool {
        self.state.lock().written.is_some()
    }

    pub fn shown(&self) -> Found {
        self.state.lock().shown()
    }

    /// Makes the next use read the file from the store.
    pub fn doubt(&self) {
        self.state.lock().checked = None;
    }
}

impl NodeState {
    /// The file as clients see it.
    pub fn shown(&self) -> Found {
        let mut found = self.found.clone();
        if let Some(content) = self.content.as_ref().filter(|_| self.written.is_some()) {
            (found.attributes, found.size) = (content.attributes(), content.size());
        }
        let attributes = &mut found.attributes;
        attributes.modified_ns = self.entries_ns.unwrap_or(attributes.modified_ns);
        // Clients keep a listing until this time differs. So it follows every writer, and survives a restart.
        if let Some((fingerprint, _)) = self.fingerprint {
            let ns = attributes.changed_ns.max(0);
            attributes.changed_ns = ns - ns % NS_PER_S + (ns + i128::from(fingerprint)) % NS_PER_S;
        }
        found
    }

    /// Takes over what the store has now, unless the node has buffered writes.
    pub fn update(&mut self, found: Found) {
        if self.found != found && self.written.is_none() {
            (self.found, self.content) = (found, None);
        }
        self.checked = Some(Instant::now());
    }
}

/// The nodes by their numbers, each with the value of `uses` at its last use.
#[derive(Default)]
pub struct Nodes {
    table: BTreeMap<u64, (Arc<Node>, u64)>,
    uses: u64,
}

impl Nodes {
    pub fn get(&mut self, number: u64) -> Option<Arc<Node>> {
        self.uses += 1;
        let (node, used) = self.table.get_mut(&number)?;
        *used = self.uses;
        Some(Arc::clone(node))
    }

    /// If there is a node with this number, returns that one.
    pub fn insert(&mut self, node: Node) -> Arc<Node> {
        if self.table.len() >= NODES_MAX {
            let unused = self.table.iter().filter(|(_, (node, _))| Arc::strong_count(node) == 1);
            let mut unused: Vec<(u64, u64)> = unused.map(|(number, (_, used))| (*used, *number)).collect();
            unused.sort_unstable();
            for (_, number) in &unused[..unused.len().div_ceil(2)] {
                self.table.remove(number);
            }
        }
        self.uses += 1;
        Arc::clone(&self.table.entry(node.number()).or_insert_with(|| (Arc::new(node), self.uses)).0)
    }

    pub fn remove(&mut self, number: u64) {
        self.table.remove(&number);
    }

    pub fn all(&self) -> Vec<Arc<Node>> {
        self.table.values().map(|(node, _)| Arc::clone(node)).collect()
    }
}
