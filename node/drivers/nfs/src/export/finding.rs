//! Finds the file of a handle or of a name (`handles-survive`).
//!
//! Invariants: a location from a handle or a record counts only if the entry there has the wanted number. A handle is
//! stale only if the store has responded to every request of the search.

use std::sync::Arc;

use meridian_env::entropy;
use meridian_files::{FileError, Found, path_below};
use nfs3_types::nfs3::nfsstat3;
use tokio::sync::MutexGuard;
use tokio::time::Instant;

use super::{Export, ExportMode, FRESH_FOR};
use crate::failure::{Failure, Outcome};
use crate::handle::{Handle, ROOT, Trail};
use crate::node::Node;
use crate::records::Whereabouts;
use crate::wire::NS_PER_S;

/// The most records that one search reads. A path has at most 512 directories, and each has at most two places.
const RECORDS_MAX: usize = 1024;
/// A fingerprint is used for this many times as long as it took to read, within `FRESH_FOR` and `UNSEEN_S_MAX`.
const FINGERPRINT_PAUSE: u32 = 20;
/// A directory that is too large for a fingerprint counts as changed after this many seconds.
const UNSEEN_S_MAX: u32 = 60;

impl Export {
    /// The node of a handle, with fresh attributes.
    pub(super) async fn resolve(&self, handle: &[u8]) -> Outcome<Arc<Node>> {
        let handle = self.key.decode(handle).ok_or(nfsstat3::NFS3ERR_STALE)?;
        let node = match self.by_number(handle.number).await? {
            Some(node) => node,
            None => self.at_first_location(&handle).await?.ok_or(nfsstat3::NFS3ERR_STALE)?,
        };
        self.refresh(&node).await?;
        Ok(node)
    }

    pub(super) fn cached(&self, number: u64) -> Option<Arc<Node>> {
        self.nodes.lock().get(number)
    }

    pub(super) async fn whereabouts(&self, number: u64) -> Outcome<Whereabouts> {
        let record = if self.is_writable() { self.records.read(&number.to_string()).await? } else { None };
        Ok(record.unwrap_or_default())
    }

    /// Finds a file in memory, or by its record and those of its directories.
    async fn by_number(&self, number: u64) -> Outcome<Option<Arc<Node>>> {
        if let Some(node) = self.cached(number) {
            return Ok(Some(node));
        }
        // The files that wait for a directory, each with the locations that are left to try.
        let mut waiting = vec![(number, self.whereabouts(number).await?.locations)];
        let (mut read, mut last) = (vec![number], None);
        while let Some((wanted, locations)) = waiting.last_mut() {
            let Some((parent, name)) = locations.first().cloned() else {
                waiting.pop();
                continue;
            };
            let directory = self.cached(parent);
            if directory.is_none() && !read.contains(&parent) && read.len() < RECORDS_MAX {
                read.push(parent);
                waiting.push((parent, self.whereabouts(parent).await?.locations));
                continue;
            }
            locations.remove(0);
            if let Some(directory) = directory
                && let Some(node) = self.at_location(&directory, &name, *wanted).await?
            {
                node.state.lock().is_recorded = true;
                last = Some(node);
                waiting.pop();
            }
        }
        Ok(last.filter(|node| node.number() == number))
    }

    async fn at_location(&self, directory: &Arc<Node>, name: &str, number: u64) -> Outcome<Option<Arc<Node>>> {
        let entry = self.entry(directory, name).await?.filter(|(handle, _)| handle.number == number);
        Ok(entry.map(|(handle, found)| self.remember(directory, name, handle, found, Some(Instant::now()))))
    }

    async fn at_first_location(&self, handle: &Handle) -> Outcome<Option<Arc<Node>>> {
        let directory = match self.by_number(handle.parent).await? {
            None => self.follow(handle.parent, &handle.trail).await?,
            known => known,
        };
        let Some(directory) = directory else { return Ok(None) };
        if !handle.is_cut() {
            return self.at_location(&directory, &handle.name, handle.number).await;
        }
        Ok(self.search(&directory, &handle.name, &|entry, _| entry.number == handle.number).await?.pop())
    }

    /// Finds a directory that has no record, from the root. Below the end of a full trail, every directory is tried.
    async fn follow(&self, number: u64, trail: &Trail) -> Outcome<Option<Arc<Node>>> {
        let mut waiting = vec![(Arc::clone(&self.root), 0)];
        while let Some((directory, depth)) = waiting.pop() {
            let step = trail.get(depth).copied();
            if directory.number() == number {
                return Ok(Some(directory));
            } else if step != Some(0) {
                let fits =
                    |entry: &Handle, found: &Found| found.is_directory() && step.is_none_or(|it| it == entry.step());
                waiting.extend(self.search(&directory, "", &fits).await?.into_iter().map(|node| (node, depth + 1)));
            }
        }
        Ok(None)
    }

    /// The wanted entries among those whose names begin with `start`.
    async fn search(
        &self,
        directory: &Arc<Node>,
        start: &str,
        is_wanted: &(dyn Fn(&Handle, &Found) -> bool + Sync),
    ) -> Outcome<Vec<Arc<Node>>> {
        let mut nodes = Vec::new();
        self.scan(directory, start, |entry| {
            let handle = self.key.handle_of(&directory.handle, &entry.name, &entry.found.attributes);
            if is_wanted(&handle, &entry.found) {
                nodes.push(self.remember(directory, &entry.name, handle, entry.found, None));
            }
        })
        .await?;
        Ok(nodes)
    }

    /// What the store has under a name.
    async fn entry(&self, directory: &Node, name: &str) -> Outcome<Option<(Handle, Found)>> {
        match self.config.tree.find(&path_below(&directory.path(), name)).await {
            Ok(found) => Ok(Some((self.key.handle_of(&directory.handle, name, &found.attributes), found))),
            Err(FileError::NotFound | FileError::BadName) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    pub(super) fn remember(
        &self,
        directory: &Arc<Node>,
        name: &str,
        handle: Handle,
        found: Found,
        checked: Option<Instant>,
    ) -> Arc<Node> {
        self.nodes.lock().insert(Node::new(handle, Some((Arc::clone(directory), name.to_owned())), found, checked))
    }

    /// The node of a name. The caller holds the lock of the name.
    pub(super) async fn child(&self, directory: &Arc<Node>, name: &str) -> Outcome<Option<Arc<Node>>> {
        let Some((handle, mut found)) = self.entry(directory, name).await? else { return Ok(None) };
        let node = match self.by_number(handle.number).await? {
            Some(node) => node,
            None => self.remember(directory, name, handle, found.clone(), Some(Instant::now())),
        };
        if node.is_at(directory, name) {
            let mut state = node.state.lock();
            if state.found != found {
                state.checked = None;
            } else if node.turn.try_lock().is_ok() {
                state.update(found);
            }
            return Ok(Some(Arc::clone(&node)));
        }
        // A renamed file has this handle, and an S3 client has written its likeness under the old name.
        node.doubt();
        self.refresh(&node).await?;
        if self.is_writable() {
            (found.attributes.id, found.attributes.origin) = (entropy::below(u64::MAX), String::new());
            self.config.tree.set_attributes(&path_below(&directory.path(), name), &found).await?;
        }
        Err(Failure::Outdated)
    }

    /// Stores the location of a directory. Call this before a client gets the handle of one of its entries.
    pub(super) async fn record(&self, directory: &Node) -> Outcome<()> {
        let is_needed = self.is_writable() && !directory.state.lock().is_recorded;
        let Some((parent, name)) = directory.location().filter(|_| is_needed) else { return Ok(()) };
        let record = Whereabouts { locations: vec![(parent.number(), name)], request: 0 };
        match self.records.write(&directory.number().to_string(), &record).await {
            Ok(()) => directory.state.lock().is_recorded = true,
            Err(FileError::NoSpace(_)) => {} // reading and deleting must go on, and the trail finds the directory
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    fn is_fresh(&self, node: &Node) -> bool {
        node.state.lock().checked.is_some_and(|at| at.elapsed() < FRESH_FOR)
    }

    /// Reads the attributes and the fingerprint again if they are old.
    pub(super) async fn refresh(&self, node: &Node) -> Outcome<()> {
        let is_due = || {
            let state = node.state.lock();
            let may_change = state.found.is_directory() && self.config.mode != ExportMode::Past;
            may_change && state.fingerprint.is_none_or(|(_, until)| until <= Instant::now())
        };
        if node.is_dirty() || (self.is_fresh(node) && !is_due()) {
            return Ok(());
        }
        let _turn = self.turn(node).await?;
        if is_due() {
            let start = Instant::now();
            let fingerprint = self.config.tree.fingerprint(&node.path()).await?;
            let period = (self.now_ns() / NS_PER_S) as u64 / u64::from(UNSEEN_S_MAX);
            let pause = (start.elapsed() * FINGERPRINT_PAUSE).clamp(FRESH_FOR, FRESH_FOR * UNSEEN_S_MAX);
            node.state.lock().fingerprint = Some((fingerprint.unwrap_or(period), Instant::now() + pause));
        }
        Ok(())
    }

    /// Waits for the turn of a node, and makes its attributes fresh.
    pub(super) async fn turn<'n>(&self, node: &'n Node) -> Outcome<MutexGuard<'n, ()>> {
        let turn = node.turn.lock().await;
        if node.state.lock().is_forgotten {
            return Err(Failure::Outdated);
        }
        if !self.is_fresh(node) {
            self.reload(node).await?;
        }
        Ok(turn)
    }

    /// The caller has the turn of the node.
    pub(super) async fn reload(&self, node: &Node) -> Outcome<()> {
        let found = self.confirm(node).await?;
        node.state.lock().update(found);
        Ok(())
    }

    /// Reads the file of a node, and forgets the node if that has left its location. The caller has its turn.
    pub(super) async fn confirm(&self, node: &Node) -> Outcome<Found> {
        let entry = match node.location() {
            Some((directory, name)) => self.entry(&directory, &name).await?,
            None => Some((Handle::root(), self.tree_of("").find("").await?)),
        };
        let Some((_, found)) = entry.filter(|(handle, _)| handle.number == node.number()) else {
            self.forget(node).await;
            return Err(Failure::Outdated);
        };
        Ok(found)
    }

    /// Like `confirm` for a file, but usually without a listing, which asks every partition.
    pub(super) async fn confirm_file(&self, node: &Node) -> Outcome<Found> {
        match (self.config.tree.find_file(&node.path()).await, node.location()) {
            (Ok(found), Some((directory, name)))
                if self.key.handle_of(&directory.handle, &name, &found.attributes).number == node.number() =>
            {
                Ok(found)
            }
            (Ok(_) | Err(FileError::NotFound), _) => self.confirm(node).await,
            (Err(error), _) => Err(error.into()),
        }
    }

    /// Drops a node whose file is no longer at its location. The caller has its turn.
    pub(super) async fn forget(&self, node: &Node) {
        debug_assert_ne!(node.number(), ROOT);
        self.discard(node).await;
        node.state.lock().is_forgotten = true;
        self.nodes.lock().remove(node.number());
    }
}
