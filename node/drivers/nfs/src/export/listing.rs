//! READDIR and READDIRPLUS.
//!
//! The cookie of an entry is a hash of its name, and entries are sent in the order of their cookies. So a cookie stays
//! valid after a restart, and after its entry was removed.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use meridian_files::{Caller, EXECUTE, Entry, Found, READ};
use nfs3_types::nfs3::nfsstat3;
use tokio::time::Instant;

use super::{Export, ExportMode, NAME_LENGTH_MAX, check_directory};
use crate::failure::{Outcome, require};
use crate::handle::Handle;
use crate::node::Node;
use crate::wire::{TRANSFER_SIZE_MAX, Writer, attributes_of};

/// The most entries of one listing. A larger directory is read again for the following ones.
const ENTRIES_MAX: usize = if cfg!(test) { 16 } else { 100_000 };
/// The most listings, and the most entries in them, that are kept for clients that continue.
const KEPT_LISTINGS_MAX: usize = 256;
const KEPT_ENTRIES_MAX: usize = 3 * ENTRIES_MAX;
const KEPT_FOR: Duration = Duration::from_secs(60);
/// The cookies below belong to the start, `.` and `..`.
const FIRST_COOKIE: u64 = 3;
/// The bytes that follow the last entry of a reply.
const END_SIZE: usize = 8;

/// The entries of a directory whose cookies are above `after`, and at most `last`.
pub(super) struct Listing {
    directory: u64,
    after: u64,
    last: u64,
    entries: BTreeMap<u64, Entry>,
    began: Instant,
    ended: Instant,
    /// That of the directory, when the listing began.
    entries_ns: Option<i128>,
}

impl Export {
    pub(super) async fn list(
        &self,
        caller: &Caller,
        directory: &Arc<Node>,
        after: u64,
        size_max: u32,
        is_plus: bool,
    ) -> Outcome<Writer> {
        check_directory(caller, directory, READ)?;
        let mut reply = Writer::of(self.shown(directory)).put(0_u64); // cookies need no verifier
        let listing = self.listing(directory, after).await?;
        // A handle would bypass a directory that the user may not search, or bring back a removed entry.
        let has_handles = is_plus
            && check_directory(caller, directory, EXECUTE).is_ok()
            && listing.entries_ns == directory.state.lock().entries_ns;
        if has_handles && !listing.entries.is_empty() {
            self.record(directory).await?;
        }
        let encoded = |cookie: u64, name: &str, number: u64, details: Option<(Found, Handle)>| {
            let entry = Writer::of(true).put(number).bytes(name.as_bytes()).put(cookie);
            match details {
                Some((found, handle)) => entry
                    .put(true)
                    .put(attributes_of(self.fsid, number, &found))
                    .put(true)
                    .bytes(&self.key.encode(&handle)),
                None if is_plus => entry.put(false).put(false),
                None => entry,
            }
        };
        let parent = directory.location().map_or(directory.number(), |(parent, _)| parent.number());
        let dots = [(1, ".", directory.number()), (2, "..", parent)].into_iter().filter(|dot| dot.0 > after);
        let named = listing.entries.range((Bound::Excluded(after), Bound::Unbounded)).map(|(cookie, entry)| {
            let handle = self.key.handle_of(&directory.handle, &entry.name, &entry.found.attributes);
            let found = has_handles.then(|| self.listed(directory, &listing, entry, &handle)).flatten();
            encoded(*cookie, &entry.name, handle.number, found.zip(Some(handle)))
        });
        let entries = dots.map(|(cookie, name, number)| encoded(cookie, name, number, None)).chain(named);
        for (count, entry) in entries.enumerate() {
            if reply.0.len() + entry.0.len() + END_SIZE > size_max.min(TRANSFER_SIZE_MAX) as usize {
                require(count > 0, nfsstat3::NFS3ERR_TOOSMALL)?;
                return Ok(reply.put(false).put(false));
            }
            reply.0.extend(entry.0);
        }
        Ok(reply.put(false).put(listing.last == u64::MAX))
    }

    /// The attributes of an entry, unless they need a request to the store. The client then looks the entry up.
    fn listed(&self, directory: &Arc<Node>, listing: &Listing, entry: &Entry, handle: &Handle) -> Option<Found> {
        let Entry { name, found } = entry;
        let needs_fingerprint = found.is_directory() && self.config.mode != ExportMode::Past;
        let node = match needs_fingerprint || self.key.has_left(handle, (directory.number(), name), &found.attributes) {
            true => self.cached(handle.number)?,
            false => self.remember(directory, name, handle.clone(), found.clone(), None),
        };
        let state = node.is_at(directory, name).then(|| node.state.lock())?;
        if needs_fingerprint {
            return state.fingerprint.filter(|(_, until)| *until > Instant::now()).map(|_| state.shown());
        }
        let is_newer = state.written.is_some() || state.checked.is_some_and(|at| at >= listing.began);
        Some(if is_newer { state.shown() } else { found.clone() })
    }

    /// A client that begins at the start always gets a new listing.
    async fn listing(&self, directory: &Node, after: u64) -> Outcome<Arc<Listing>> {
        let number = directory.number();
        let kept = self.listings.lock().iter().find(|listing| listing.directory == number).cloned();
        let continues =
            |it: &Arc<Listing>| (it.after.max(1)..it.last).contains(&after) && it.ended.elapsed() < KEPT_FOR;
        if let Some(listing) = kept.filter(continues) {
            return Ok(listing);
        }
        let (began, entries_ns) = (Instant::now(), directory.state.lock().entries_ns);
        let (mut entries, mut is_cut) = (BTreeMap::new(), false);
        self.scan(directory, "", |entry| {
            // Programs take a cookie for a signed offset.
            let cookie = (self.key.hash(&[b"cookie", entry.name.as_bytes()]) >> 1).max(FIRST_COOKIE);
            // For a longer name, Linux would refuse the rest of the listing.
            if cookie > after && entry.name.len() <= NAME_LENGTH_MAX {
                entries.insert(cookie, entry); // a directory follows the file that it hides
            }
            if entries.len() > ENTRIES_MAX {
                entries.pop_last();
                is_cut = true;
            }
        })
        .await?;
        let last = entries.keys().next_back().copied().filter(|_| is_cut).unwrap_or(u64::MAX);
        let listing =
            Arc::new(Listing { directory: number, after, last, entries, began, ended: Instant::now(), entries_ns });
        let mut kept = self.listings.lock();
        if !kept.iter().any(|other| other.directory == number && other.began > began) {
            kept.retain(|other| other.directory != number);
            kept.push_back(Arc::clone(&listing));
        }
        while kept.len() > KEPT_LISTINGS_MAX || kept.iter().map(|it| it.entries.len()).sum::<usize>() > KEPT_ENTRIES_MAX
        {
            kept.pop_front();
        }
        Ok(listing)
    }

    /// Visits the entries whose names begin with `start`.
    pub(super) async fn scan(&self, directory: &Node, start: &str, mut visit: impl FnMut(Entry)) -> Outcome<()> {
        let (path, mut next, mut permit) = (directory.path(), None, None);
        loop {
            let (entries, following) = self.config.tree.list_matching(&path, start, next.as_deref()).await?;
            entries.into_iter().for_each(&mut visit);
            next = following;
            if next.is_none() {
                return Ok(());
            } else if permit.is_none() {
                permit = Some(self.scans.acquire().await); // small directories do not wait for large ones
            }
        }
    }
}
