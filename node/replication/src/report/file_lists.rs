//! Keeps the list of this datacenter's files up to date, from the lists of its nodes. It makes the row of a volume anew
//! only if something that the row depends on may have changed. No I/O.
//!
//! Invariant (`count-what-exists`): the list equals one that is made from nothing. It has the files of a sibling only
//! while that node responds, and the copy of its list has its hash.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use meridian_control::{RegistryCursor, VolumeRegistry};
use meridian_topology::REMOTE_NODE;
use meridian_types::{NodeId, VolumeId};
use meridian_wire::replication::{ListCursor, ListPage, VolumeFile, VolumeFiles};
use tokio::time::Instant;

use crate::peers::numbered_list::{ListCopy, NumberedList, Rows, encoded};
use crate::peers::reports::files_in;

/// For periodic reports, a node reads its files again after this time for each of them, but at least once a minute.
const AGE_PER_FILE: Duration = Duration::from_millis(3);
const AGE_MAX: Duration = Duration::from_secs(60);

/// Returns the files that a volume should have besides the given ones, which the nodes have listed.
pub(super) type Unlisted<'a> = dyn Fn(VolumeId, &[VolumeFile]) -> Vec<VolumeFile> + 'a;

#[derive(Default)]
pub(super) struct FileLists {
    own: NumberedList,
    /// Until then, `own` is recent enough for periodic reports.
    recent_until: Option<Instant>,
    siblings: BTreeMap<NodeId, ListCopy>,
    all: NumberedList,
    /// What `all` was made from.
    registry: RegistryCursor,
    responded: BTreeSet<NodeId>,
    /// The volumes that have changed in the list of a node since, and those with a file that no node has listed. The
    /// latter depend on gossip, and on what their nodes have last said.
    outdated: BTreeSet<u32>,
}

impl FileLists {
    /// The files on this node.
    pub fn own(&self) -> &NumberedList {
        &self.own
    }

    pub fn is_own_recent(&self) -> bool {
        self.recent_until.is_some_and(|until| Instant::now() < until)
    }

    pub fn set_own(&mut self, mut files: Vec<VolumeFile>) {
        self.recent_until = Some(Instant::now() + AGE_MAX.min(AGE_PER_FILE * files.len() as u32));
        files.sort_by_key(|file| file.volume);
        let by_volume = files.chunk_by(|one, other| one.volume == other.volume);
        let rows = by_volume.map(|files| (files[0].volume, encoded(&VolumeFiles { files: files.to_vec() })));
        self.outdated.extend(self.own.set_all(rows.collect()));
    }

    pub fn cursor_of(&self, sibling: NodeId) -> ListCursor {
        self.siblings.get(&sibling).map(ListCopy::cursor).unwrap_or_default()
    }

    /// Takes a page of a sibling's files. Returns false if a further one is needed.
    pub fn take(&mut self, sibling: NodeId, page: &ListPage) -> bool {
        self.siblings.entry(sibling).or_default().take(page).map(|changed| self.outdated.extend(changed)).is_some()
    }

    /// The files of the datacenter, given the nodes that have `responded`.
    pub fn all(
        &mut self,
        registry: &VolumeRegistry,
        responded: &BTreeSet<NodeId>,
        unlisted: &Unlisted<'_>,
    ) -> &NumberedList {
        let mut due = std::mem::take(&mut self.outdated);
        match registry.changed(&mut self.registry) {
            Some(changed) => due.extend(changed.into_iter().map(VolumeId::get)),
            None => due.extend(self.every_volume(registry)),
        }
        for copy in responded.symmetric_difference(&self.responded).filter_map(|node| self.siblings.get(node)) {
            due.extend(copy.rows().keys());
        }
        self.responded.clone_from(responded);
        self.renew(&due, unlisted);
        if meridian_env::simulation::is_simulated() {
            let hash = self.all.hash();
            self.renew(&self.every_volume(registry), unlisted);
            assert_eq!(self.all.hash(), hash, "the list of files has missed a change");
        }
        &self.all
    }

    fn every_volume(&self, registry: &VolumeRegistry) -> BTreeSet<u32> {
        let own = registry.volumes().iter().map(|record| &record.id);
        let assigned = own.chain(registry.mirrors().keys()).chain(registry.layouts().keys()).map(|volume| volume.get());
        let lists = self.siblings.values().map(|copy| &**copy.rows()).chain([self.own.rows(), self.all.rows()]);
        assigned.chain(lists.flat_map(Rows::keys).copied()).collect()
    }

    fn renew(&mut self, due: &BTreeSet<u32>, unlisted: &Unlisted<'_>) {
        let others = self.responded.iter().filter_map(|node| Some(&**self.siblings.get(node)?.rows()));
        let mut listed: BTreeMap<u32, Vec<&[u8]>> = due.iter().map(|volume| (*volume, Vec::new())).collect();
        for rows in others.chain([self.own.rows()]) {
            if rows.len() < listed.len() {
                rows.iter().for_each(|(volume, row)| _ = listed.get_mut(volume).map(|found| found.push(row)));
            } else {
                listed.iter_mut().for_each(|(volume, found)| found.extend(rows.get(volume).map(|row| &row[..])));
            }
        }
        for (volume, rows) in listed {
            let mut files: Vec<VolumeFile> = rows.into_iter().flat_map(files_in).collect();
            let missing = VolumeId::from_raw(volume).map_or_else(|_| Vec::new(), |id| unlisted(id, &files));
            if missing.iter().any(|file| file.node != REMOTE_NODE.0) {
                self.outdated.insert(volume);
            }
            files.extend(missing);
            // Every node then has the same list.
            files.sort_by_key(|file| file.node);
            self.all.set(volume, (!files.is_empty()).then(|| encoded(&VolumeFiles { files })));
        }
    }
}
