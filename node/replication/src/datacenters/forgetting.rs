//! Forgets a lost datacenter. The other datacenters are called survivors. First they agree on which data of the lost
//! datacenter still exists in at least one survivor. Next, the writes whose bytes are lost are listed. Each affected
//! key is reverted to its newest complete version; this is called a fall-back. After that, nothing waits for the lost
//! datacenter any more.
//!
//! Each step is a separate request, so that the operator's command can show progress, and can save the list of lost
//! writes before anything is changed. Each step may be repeated, at any node of any survivor. The catalog stores the
//! state of the datacenter: *lost* from the first step on, and *forgotten* after the last step.
//!
//! Invariants: nothing is listed or replaced before all survivors agree (`one-adopter`). Until every survivor has
//! applied all fall-backs, the stable times still include the lost datacenter and therefore do not advance
//! (`forgotten-leaves-last`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::try_join_all;
use meridian_admin_api::{
    DepartureProgress, DepartureRequest, FallBackPage, Holder, LostWriteListing, LostWritePage, OlderVersion, ask_first,
};
use meridian_index::{
    DatacenterRow, DatacenterState, ForgottenAt, Having, LostBytes, LostPage, LostVersion, LostWriteRow, ObjectOutcome,
    Operation, Outcome, Refusal, VersionSummary, query,
};
use meridian_replicator::{Difference, OriginCursor};
use meridian_types::{DatacenterId, Incarnation, PartitionId, Remnant, Timestamp, VolumeId};
use tokio::time::Instant;

use crate::datacenters::Datacenters;
use crate::error::{ReplicationError, reason_of};
use crate::peers::REPORT_DEADLINE;

/// How long the search for lost writes waits until the writes of the other survivors have arrived here.
const OTHERS_MAX: Duration = Duration::from_secs(30);
/// How long a request waits for the other survivors to apply the log entries that this datacenter has. `HEADS_PAUSE` is
/// the pause between two checks.
const HEADS_MAX: Duration = Duration::from_secs(5);
const HEADS_PAUSE: Duration = Duration::from_millis(200);
/// The search for lost writes reads this many versions at a time. It returns its results in pages. A page ends after
/// `PAGE_TIME`, or when it has `WRITES_IN_PAGE` lost writes.
pub(super) const ROWS_IN_STEP: usize = 10_000;
pub(super) const PAGE_TIME: Duration = Duration::from_secs(3);
const WRITES_IN_PAGE: usize = 1000;
/// How long a fall-back waits for a write freeze to be lifted. An unfinished deletion of a bucket, or an unfinished
/// move of its home, can leave such a freeze.
const FROZEN_MAX: Duration = Duration::from_secs(30);
/// The maximum number of fall-backs that are proposed concurrently.
const FALL_BACKS_AT_ONCE: usize = 64;

/// A position in the search for lost writes: a partition, and the last row that was read in it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Cursor {
    pub partition: PartitionId,
    pub row: Option<Vec<u8>>,
}

impl Cursor {
    /// The place at which a request continues.
    pub fn after(token: Option<&String>) -> Result<Self, ReplicationError> {
        match token {
            Some(text) => Self::from_text(text).ok_or_else(|| ReplicationError::BadToken { text: text.clone() }),
            None => Ok(Self { partition: PartitionId(0), row: None }),
        }
    }

    /// The place after `row`, or the start of the next partition if there is no further row.
    pub fn next(&self, row: Option<Vec<u8>>) -> Self {
        Self { partition: PartitionId(self.partition.0 + u16::from(row.is_none())), row }
    }

    pub fn to_text(&self) -> String {
        let row = self.row.iter().flatten().map(|byte| format!("{byte:02x}"));
        format!("{}:{}", self.partition.0, row.collect::<String>())
    }

    fn from_text(text: &str) -> Option<Self> {
        let (partition, row) = text.split_once(':')?;
        let (digits, rest) = row.as_bytes().as_chunks::<2>();
        let byte = |digits: &[u8; 2]| u8::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok();
        let row = digits.iter().map(byte).collect::<Option<Vec<u8>>>().filter(|_| rest.is_empty())?;
        Some(Self { partition: PartitionId(partition.parse().ok()?), row: (!row.is_empty()).then_some(row) })
    }
}

impl Datacenters {
    pub(crate) fn conflict(name: &str, reason: impl Into<String>) -> ReplicationError {
        ReplicationError::BadDatacenter { name: name.to_owned(), reason: reason.into(), is_conflict: true }
    }

    /// Declares a datacenter lost. From now on the others accept nothing from it, and refuse its requests. A datacenter
    /// in the state `leaving` can be declared lost once it has handed over everything. A datacenter in any other state
    /// must be unreachable from every member, and each member has to confirm that. A dry run only returns what would be
    /// lost.
    ///
    /// # Errors
    /// `NoSuchDatacenter`; `BadDatacenter` if the request names the local datacenter, or a datacenter that may still be
    /// running; `Loss` unless `also_lost` names it.
    pub async fn give_up_datacenter(&self, request: &DepartureRequest) -> Result<DepartureProgress, ReplicationError> {
        let name = request.name.as_str();
        let (row, before) = self.row_of(name).await?;
        if row.id == self.local.own() {
            return Err(Self::conflict(
                name,
                "a datacenter can't declare itself lost; send the request to another datacenter",
            ));
        }
        if request.dry_run || !row.state.is_accepted() {
            return self.departure(name).await;
        }
        // Check that the datacenter is really lost. A request from `dc remove` skips this check: the datacenter is then
        // `leaving`, and `also_lost` is empty.
        if row.state != DatacenterState::Leaving || !request.also_lost.is_empty() {
            let also_lost: BTreeSet<_> =
                self.peers.resolve(&request.also_lost)?.into_iter().map(|(id, _)| id).collect();
            if let Some(reason) = self.reason_to_keep(name, row.id, &also_lost).await {
                return Err(Self::conflict(name, reason));
            }
            if !also_lost.contains(&row.id) {
                ask_first(Holder::Datacenter, &self.departure(name).await?.losses(), false)?;
            }
        } else {
            self.check_handed_over(name, row.id).await?;
        }
        self.change_datacenter(DatacenterRow { state: DatacenterState::Lost, ..row }, before).await?;
        self.departure(name).await
    }

    /// The progress of the survivors of a lost datacenter.
    ///
    /// # Errors
    /// `NoSuchDatacenter`; the catalog can't be read.
    pub async fn departure(&self, name: &str) -> Result<DepartureProgress, ReplicationError> {
        let (row, _) = self.row_of(name).await?;
        let (survivors, reasons) = self.peers.survivors_of(row.id).await;
        let waits_for = match row.state {
            DatacenterState::Forgotten => Vec::new(),
            _ => survivors.differences().iter().map(|found| self.in_words(name, found, &reasons)).collect(),
        };
        if waits_for.is_empty() {
            self.lengths.lock().insert(row.id, Arc::new(survivors.volume_lengths()));
        }
        let known = survivors.known_through();
        Ok(DepartureProgress {
            name: name.to_owned(),
            state: row.state.name().to_owned(),
            waits_for,
            known_until_ms: if known == Timestamp::ZERO { 0 } else { known.unix_ms() },
            unknown_writes: self.unknown_writes(row.id, &survivors.ends()),
            bytes_on_one_disk: survivors.bytes_on_one_disk(),
            homes: self.homes_in(row.id).await?,
            vdisks: Vec::new(),
            no_longer_survives: self.no_longer_survived_without(row.id),
        })
    }

    /// The buckets whose home is in a datacenter.
    pub(crate) async fn homes_in(&self, datacenter: DatacenterId) -> Result<Vec<String>, ReplicationError> {
        let buckets = self
            .local
            .query(PartitionId::CATALOG, "read a partition", query::BucketsWith { settings: vec![Having::Home] })
            .await?;
        let homes = buckets.into_iter().filter(|bucket| bucket.settings.home == Some(datacenter));
        Ok(homes.map(|bucket| bucket.name.to_string()).collect())
    }

    /// Counts the log entries that `datacenter` had reported to this datacenter, but that no survivor has received.
    fn unknown_writes(&self, datacenter: DatacenterId, ends: &BTreeMap<PartitionId, OriginCursor>) -> u64 {
        let Some(source) = self.peers.sources().get(datacenter) else { return 0 };
        let heads = source.facts.lock().heads.clone();
        let end = |partition| ends.get(partition).map_or(0, |end| end.sequence.0);
        heads.iter().map(|(partition, head)| head.saturating_sub(end(partition))).sum()
    }

    fn in_words(&self, lost: &str, found: &Difference, reasons: &BTreeMap<DatacenterId, String>) -> String {
        match found {
            Difference::Silent(datacenter) => {
                let reason = reasons.get(datacenter).map_or("no report", String::as_str);
                format!("{} does not respond: {reason}", self.peers.name_of(*datacenter))
            }
            Difference::NotGivenUp(datacenter) => {
                format!("{} is still applying what it received from {lost}", self.peers.name_of(*datacenter))
            }
            Difference::Behind { datacenter, partition, entries } => {
                format!("{} is missing {entries} writes of partition {partition}", self.peers.name_of(*datacenter))
            }
        }
    }

    /// Lists the lost writes, one page at a time. A write is lost if no survivor has all of its bytes. A dry run uses
    /// the lengths that the survivors' mirrors have now.
    ///
    /// # Errors
    /// `BadDatacenter` if the survivors do not agree yet, or if a survivor does not respond during a dry run.
    /// `BadToken` if `request.after` is not a valid page token.
    pub async fn lost_writes(&self, request: &DepartureRequest) -> Result<LostWritePage, ReplicationError> {
        if request.history {
            return Box::pin(self.lost_history(request)).await;
        }
        let (found, next) = if request.reverted {
            self.reverted_page(request).await?
        } else {
            let (found, next) =
                if request.undecodable { self.undecodable_page(request).await? } else { self.search(request).await? };
            (found.iter().map(|(_, lost)| lost).filter(|lost| lost.is_write()).map(LostWriteRow::of).collect(), next)
        };
        let name_of =
            self.local.bucket_names(found.iter().map(|lost| lost.bucket).collect(), "read a partition").await?;
        let datacenters = self.local.query(PartitionId::CATALOG, "read a partition", query::Datacenters {}).await?;
        let mut writes = Vec::new();
        for lost in found {
            let bucket = name_of(lost.bucket);
            // The catalog also has the name of a datacenter that has just been forgotten.
            let writer = datacenters.iter().find(|row| row.id == lost.stamp.datacenter);
            let writer = writer.map_or_else(|| self.peers.name_of(lost.stamp.datacenter), |row| row.name.to_string());
            let kept = request.undecodable && !request.reverted;
            writes.push(LostWriteListing { kept, ..Self::listing(bucket, writer, lost) });
        }
        Ok(LostWritePage { writes, history: Vec::new(), next })
    }

    /// Returns one page of the lost writes that were reverted in this datacenter, and the token of the next page.
    async fn reverted_page(
        &self,
        request: &DepartureRequest,
    ) -> Result<(Vec<LostWriteRow>, Option<String>), ReplicationError> {
        let (row, _) = self.row_of(&request.name).await?;
        let (mut cursor, mut found) = (Cursor::after(request.after.as_ref())?, Vec::new());
        while cursor.partition.0 < self.local.meta.partition_count() {
            let room = WRITES_IN_PAGE - found.len();
            if room == 0 {
                return Ok((found, Some(cursor.to_text())));
            }
            let page = query::RevertedWrites { lost_with: row.id, after: cursor.row.clone(), limit: room };
            let rows = self.local.query(cursor.partition, "read a partition", page).await?;
            cursor = cursor.next(rows.last().filter(|_| rows.len() == room).map(|(key, _)| key.clone()));
            found.extend(rows.into_iter().map(|(_, lost)| lost));
        }
        Ok((found, None))
    }

    /// For each lost write, reverts the key to its newest complete version. Processes one page per call. Call this
    /// after the list from `lost_writes` has been saved.
    ///
    /// # Errors
    /// The errors of `lost_writes`. Also fails if a partition did not commit a fall-back; repeat the request in that
    /// case.
    pub async fn fall_back(&self, request: &DepartureRequest) -> Result<FallBackPage, ReplicationError> {
        let (row, _) = self.row_of(&request.name).await?;
        if row.state != DatacenterState::Lost {
            return Err(Self::conflict(&request.name, format!("it is {}, not lost", row.state)));
        }
        let (found, next) = self.search(request).await?;
        Ok(FallBackPage { replaced: self.replace_all(row.id, found).await?, next })
    }

    /// Replaces versions that were lost with the datacenter `lost_with`. Returns how many keys were changed.
    pub(crate) async fn replace_all(
        &self,
        lost_with: DatacenterId,
        found: Vec<(PartitionId, LostVersion)>,
    ) -> Result<u64, ReplicationError> {
        let proposals = found.into_iter().map(|(partition, lost)| self.replace(partition, lost, lost_with));
        let mut outcomes = futures::stream::iter(proposals).buffer_unordered(FALL_BACKS_AT_ONCE);
        let mut replaced = 0;
        while let Some(outcome) = outcomes.next().await {
            replaced += u64::from(outcome?);
        }
        Ok(replaced)
    }

    /// Replaces one lost version. Returns false if the key has changed since it was read. If the lost datacenter was
    /// about to delete the bucket or to move the bucket's home, the bucket may still be frozen. Such a freeze is lifted
    /// in the background, and this function waits for that.
    async fn replace(
        &self,
        partition: PartitionId,
        lost: LostVersion,
        lost_with: DatacenterId,
    ) -> Result<bool, ReplicationError> {
        let until = Instant::now() + FROZEN_MAX;
        let failed =
            |source| ReplicationError::Meta { what: "replace a lost write", datacenter: self.local.own(), source };
        let draft = Operation::fall_back(&lost, lost_with).marked_as_fall_back();
        loop {
            let request = meridian_env::entropy::request_id();
            let outcome = self.local.meta.propose(partition, request, draft.clone(), Timestamp::ZERO).await;
            match outcome.map_err(failed)? {
                Outcome::Object(ObjectOutcome::Stored { .. }) => return Ok(true),
                Outcome::Refused(Refusal::NoSuchVersion | Refusal::BucketGone) => return Ok(false),
                Outcome::Refused(Refusal::Frozen) if Instant::now() < until => tokio::time::sleep(HEADS_PAUSE).await,
                other => {
                    let (name, reason) = (lost.key.to_string(), format!("the key can't be changed now: {other:?}"));
                    return Err(ReplicationError::BadDatacenter { name, reason, is_conflict: false });
                }
            }
        }
    }

    /// Forgets a lost datacenter. Every survivor must first have applied all fall-backs, and all entries that remain of
    /// the lost datacenter's log.
    ///
    /// # Errors
    /// `BadDatacenter` if the datacenter is not lost. Also fails if the catalog does not commit the change.
    pub async fn forget_datacenter(&self, request: &DepartureRequest) -> Result<DepartureProgress, ReplicationError> {
        let name = request.name.as_str();
        let (row, before) = self.row_of(name).await?;
        match row.state {
            DatacenterState::Forgotten => return self.departure(name).await,
            DatacenterState::Lost => {}
            state => return Err(Self::conflict(name, format!("it is {state}, not lost"))),
        }
        let mut progress = self.departure(name).await?;
        if progress.waits_for.is_empty() {
            if !request.dry_run {
                self.complete_renames_of(name, row.id, None).await?;
                self.mark_lost_holds(row.id).await?;
            }
            progress.waits_for = self.behind_logs(row.id).await?;
        }
        if !progress.waits_for.is_empty() || request.dry_run {
            return Ok(progress);
        }
        let ends = self.peers.survivors_of(row.id).await.0.ends();
        let incarnation = ends.values().map(|end| end.incarnation).max().unwrap_or(Incarnation(0));
        let forgotten = Some(ForgottenAt { incarnation, ends });
        self.change_datacenter(DatacenterRow { state: DatacenterState::Forgotten, forgotten, ..row }, before).await?;
        Ok(DepartureProgress { state: DatacenterState::Forgotten.name().to_owned(), ..progress })
    }

    /// Completes the unfinished renames of a lost datacenter. Once the datacenter is forgotten, the survivors take over
    /// the deletion of its bytes. By then the bytes of a renamed object must belong to exactly one key, so the renames
    /// are completed first (`one-owner-after-a-move`).
    pub(crate) async fn complete_renames_of(
        &self,
        name: &str,
        lost: DatacenterId,
        between: Option<(Timestamp, Timestamp)>,
    ) -> Result<(), ReplicationError> {
        self.renames.complete_renames_of(lost, between).await.map_err(|reason| ReplicationError::BadDatacenter {
            name: name.to_owned(),
            reason: format!("its last renames can't be completed now: {reason}"),
            is_conflict: false,
        })
    }

    /// Lists the survivors that are behind the local datacenter in applying log entries, such as fall-backs. This check
    /// covers the log of every survivor, because an interrupted command may have written fall-backs in another
    /// datacenter.
    pub(crate) async fn behind_logs(&self, lost: DatacenterId) -> Result<Vec<String>, ReplicationError> {
        let own = self.local.own();
        let others = self.peers.sources().all().into_iter().map(|source| source.id());
        let others = others.filter(|other| *other != lost && self.local.state_of(*other).is_accepted());
        let origins: Vec<DatacenterId> = others.chain([own]).collect();
        let mut heads: BTreeMap<DatacenterId, BTreeMap<PartitionId, OriginCursor>> = BTreeMap::new();
        for partition in self.local.meta.partitions() {
            let applied: Vec<_> = origins.iter().map(|origin| query::Applied { origin: *origin }).collect();
            let (head, cursors) =
                self.local.query(partition, "read a partition", (query::Head { own }, applied)).await?;
            for (origin, cursor) in origins.iter().zip(cursors) {
                let position = if *origin == own { head } else { cursor.position };
                heads.entry(*origin).or_default().insert(partition, OriginCursor::from(position));
            }
        }
        // Wait within this request until the survivors have reached the log heads that were just read. Clients keep
        // writing, so a repeated request would read newer heads and might never succeed.
        let until = Instant::now() + HEADS_MAX;
        loop {
            let mut missing = BTreeSet::new();
            for (origin, heads) in &heads {
                missing.extend(self.behind_heads(lost, *origin, heads).await);
            }
            if missing.is_empty() || Instant::now() >= until {
                return Ok(missing.into_iter().collect());
            }
            tokio::time::sleep(HEADS_PAUSE).await;
        }
    }

    async fn behind_heads(
        &self,
        lost: DatacenterId,
        origin: DatacenterId,
        heads: &BTreeMap<PartitionId, OriginCursor>,
    ) -> Vec<String> {
        let (survivors, reasons) = self.peers.survivors_of(origin).await;
        let others = survivors.0.iter().filter(|(survivor, _)| ![self.local.own(), lost, origin].contains(survivor));
        let missing = others.filter_map(|(survivor, remains)| {
            let name = self.peers.name_of(*survivor);
            let Some(remains) = remains else {
                let reason = reasons.get(survivor).map_or("no report", String::as_str);
                return Some(format!("{name} does not respond: {reason}"));
            };
            let applied = |partition| remains.applied.get(partition).map(|position| OriginCursor::from(*position));
            let is_behind = heads.iter().any(|(partition, head)| applied(partition).unwrap_or_default() < *head);
            is_behind.then(|| format!("{name} has not received all corrections yet"))
        });
        missing.collect()
    }

    /// Returns one page of lost versions, starting at `request.after`, and the token of the next page.
    async fn search(
        &self,
        request: &DepartureRequest,
    ) -> Result<(Vec<(PartitionId, LostVersion)>, Option<String>), ReplicationError> {
        let (row, _) = self.row_of(&request.name).await?;
        let lost = self.lost_bytes(request, row.id).await?;
        if request.after.is_none() {
            self.await_others(&request.name, row.id).await?;
            // After an unfinished rename, the old and the new name refer to the same bytes. Complete the renames before
            // the search, so that no key falls back to a version whose bytes now belong to another name.
            if !request.dry_run {
                self.complete_renames_of(&request.name, row.id, None).await?;
            }
        }
        self.search_page(&lost, request.after.as_ref()).await
    }

    pub(super) async fn lost_bytes(
        &self,
        request: &DepartureRequest,
        lost: DatacenterId,
    ) -> Result<LostBytes, ReplicationError> {
        let lengths = match request.dry_run {
            true => self.lengths_now(&request.name, lost).await?,
            false => self.lengths_of(&request.name, lost).await?,
        };
        self.lost_with(&request.name, lost, &lengths).await
    }

    pub(super) async fn undecodable_volumes(
        &self,
        request: &DepartureRequest,
        lost: DatacenterId,
    ) -> BTreeMap<VolumeId, Remnant> {
        let is_gone = |id| (request.dry_run && id == lost) || self.peers.is_given_up(id);
        let census = self.reporter.reachable_files(REPORT_DEADLINE).await.unwrap_or_default();
        census.undecodable_without(|holder| is_gone(holder.datacenter))
    }

    /// Returns one page of the versions in volumes that can't be decoded now (forget-reads-layouts). A dry run does
    /// not count the files of the named datacenter.
    async fn undecodable_page(
        &self,
        request: &DepartureRequest,
    ) -> Result<(Vec<(PartitionId, LostVersion)>, Option<String>), ReplicationError> {
        let (row, _) = self.row_of(&request.name).await?;
        let volumes = self.undecodable_volumes(request, row.id).await;
        if volumes.is_empty() {
            return Ok((Vec::new(), None));
        }
        let step = |after| query::UndecodableVersions { after, rows_max: ROWS_IN_STEP, volumes: volumes.clone() };
        self.page_of(step, request.after.as_ref()).await
    }

    /// Returns one page of the versions that have lost bytes, and the token of the next page. `after` is the token from
    /// the previous page.
    pub(crate) async fn search_page(
        &self,
        lost: &LostBytes,
        after: Option<&String>,
    ) -> Result<(Vec<(PartitionId, LostVersion)>, Option<String>), ReplicationError> {
        self.page_of(|after| query::LostVersions { after, rows_max: ROWS_IN_STEP, lost: lost.clone() }, after).await
    }

    /// `step` returns the query for the rows after a row key.
    async fn page_of<Q: query::Query<Reply = LostPage>>(
        &self,
        step: impl Fn(Option<Vec<u8>>) -> Q,
        after: Option<&String>,
    ) -> Result<(Vec<(PartitionId, LostVersion)>, Option<String>), ReplicationError> {
        let mut cursor = Cursor::after(after)?;
        let (until, mut found) = (Instant::now() + PAGE_TIME, Vec::new());
        while cursor.partition.0 < self.local.meta.partition_count() {
            if found.len() >= WRITES_IN_PAGE || Instant::now() >= until {
                return Ok((found, Some(cursor.to_text())));
            }
            let page = self.local.query(cursor.partition, "read a partition", step(cursor.row.clone())).await?;
            found.extend(page.versions.into_iter().map(|lost| (cursor.partition, lost)));
            cursor = cursor.next(page.next);
        }
        Ok((found, None))
    }

    /// Waits until all writes that the other survivors have accepted so far have arrived here. The wait is needed
    /// because a key may fall back to one of these writes.
    pub(crate) async fn await_others(&self, lost: &str, datacenter: DatacenterId) -> Result<(), ReplicationError> {
        let until = Instant::now() + OTHERS_MAX;
        let others = self.peers.sources().all().into_iter();
        let others = others.filter(|other| other.id() != datacenter && self.local.state_of(other.id()).is_accepted());
        let waits = others.map(|other| async move {
            let name = other.peer.name.to_string();
            let point = self.waits.now_at(other.id(), &name, until).await?;
            let left = until.saturating_duration_since(Instant::now());
            let reason = match self.watermarks.await_watermark(other.id(), point, left, true).await {
                Ok(reply) if reply.met => return Ok(()),
                Ok(reply) => reply.reason,
                Err(status) => reason_of(&status),
            };
            Err(Self::conflict(lost, format!("the writes of {name} have not all arrived here yet: {reason}")))
        });
        try_join_all(waits).await.map(drop)
    }

    /// The surviving length of each volume of a datacenter.
    async fn lengths_of(
        &self,
        name: &str,
        datacenter: DatacenterId,
    ) -> Result<Arc<BTreeMap<VolumeId, u64>>, ReplicationError> {
        let recorded = || self.lengths.lock().get(&datacenter).cloned();
        if let Some(lengths) = recorded() {
            return Ok(lengths);
        }
        // The lengths are not cached after a restart, or if another node served the earlier steps. `departure` computes
        // them again.
        let progress = self.departure(name).await?;
        recorded().ok_or_else(|| Self::conflict(name, progress.waits_for.join("; ")))
    }

    /// For each volume of a datacenter, the current length of its longest mirror. Used for dry runs, where the volumes
    /// may still grow.
    async fn lengths_now(
        &self,
        name: &str,
        datacenter: DatacenterId,
    ) -> Result<Arc<BTreeMap<VolumeId, u64>>, ReplicationError> {
        let (survivors, reasons) = self.peers.survivors_of(datacenter).await;
        match reasons.into_iter().next() {
            Some((silent, reason)) => {
                Err(Self::conflict(name, format!("{} does not respond: {reason}", self.peers.name_of(silent))))
            }
            None => Ok(Arc::new(survivors.volume_lengths())),
        }
    }

    fn listing(bucket: String, written_in: String, row: LostWriteRow) -> LostWriteListing {
        let VersionSummary { size, etag, written_ms } = row.lost;
        LostWriteListing {
            bucket,
            key: row.key.to_string(),
            version: row.version.to_string(),
            size,
            etag,
            written_in,
            written_ms,
            now: row.now.map(|now| OlderVersion { size: now.size, etag: now.etag, written_ms: now.written_ms }),
            kept: false,
        }
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn page_tokens_round_trip_and_invalid_tokens_are_refused() {
        for cursor in [
            Cursor { partition: PartitionId(3), row: Some(vec![111, 0, 255]) },
            Cursor { partition: PartitionId(0), row: None },
        ] {
            assert_eq!(Cursor::from_text(&cursor.to_text()), Some(cursor));
        }
        for wrong in ["", "3", "x:00", "3:0", "70000:"] {
            assert_eq!(Cursor::from_text(wrong), None, "{wrong}");
        }
    }
}
