//! The import of one bucket as a state machine. It makes passes over the source store, page by page. The cut-over is
//! the moment when clients have stopped using the source. After the cut-over, the import ends as soon as a pass finds
//! nothing new. Operators control the import through the bucket's link (`ImportLink`), a document that is stored with
//! the bucket's settings and names the source.
//!
//! `Job::step` takes the time and an event, and returns effects. It reads no clock and does no I/O. `worker` performs
//! the effects and returns their results as events. The saved progress is all that a restart needs: the machine
//! continues after the last finished key.
//!
//! Invariants:
//! - Each page yields a list of steps. A `Step` is one action, such as importing or removing one version. A page is
//!   finished only when all of its steps have ended. A restart skips a page only if its completion was saved.
//! - A pass with errors never ends an import.
//! - Until the machine has ended, some effect is always pending, so it never stalls.
//! - A pass removes a limited number of objects (`REMOVALS_MAX`), because a faulty source may omit objects from its
//!   listing. After a pass has exceeded that limit, further removals need an operator's confirmation.

use meridian_admin_api::Amount;

use crate::link::{ImportLink, ImportProgress};
use crate::reconcile::{HereVersion, SourceVersion, Step, reconcile};

/// The pause between two passes is the duration of the last pass divided by `PAUSE_SHARE`, within these bounds.
const PAUSE_MS_MIN: u64 = 5_000;
const PAUSE_MS_MAX: u64 = 600_000;
const PAUSE_SHARE: u64 = 4;
/// The pause after a failed page doubles from the minimum up to the maximum.
const RETRY_MS_MIN: u64 = 1_000;
const RETRY_MS_MAX: u64 = 60_000;
/// While the machine waits, it checks at this interval whether an operator has changed the `ImportLink`.
const LOOK_MS: u64 = 1_000;
/// After a page, the progress is saved if the last save is older than this.
const SAVE_MS: u64 = 5_000;
/// A pass may remove `REMOVALS_MAX` versions, or `REMOVALS_PERCENT_MAX` percent of all versions if that is more.
/// Further removals need an operator's confirmation. If the source lists nothing at all, every removal needs
/// confirmation.
const REMOVALS_MAX: u64 = 20;
const REMOVALS_PERCENT_MAX: u64 = 10;

/// A key with all its versions at the source and all its local versions. Both lists begin with the newest version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyState {
    pub key: String,
    pub source: Vec<SourceVersion>,
    pub here: Vec<HereVersion>,
}

/// A page of the source's listing, together with the local versions in the same key range.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Page {
    pub keys: Vec<KeyState>,
    /// The last key of the page; `None`: it is the last page.
    pub next: Option<String>,
    /// A key is local-only if it exists in Meridian but not at the source. This field is set if the page's key range
    /// has more local-only keys than one page can hold. It holds the key after which the next page continues to list
    /// them.
    pub here_next: Option<String>,
}

/// The result of one step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Done {
    /// `is_verified`: the source reports a checksum, and the imported bytes match that checksum.
    Imported {
        bytes: u64,
        is_verified: bool,
    },
    /// Not imported: a client had changed the version, or it already existed here.
    Kept,
    /// The step was to remove a version or to write it back to the source. This is no longer needed, because the
    /// version has changed since it was listed.
    Unneeded,
    Removed,
    WrittenBack,
    /// The version can't be imported, now or later. The import can end without this version.
    Skipped {
        reason: String,
    },
    Failed {
        reason: String,
    },
}

/// An input of the state machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// The first event, or the end of `Effect::Wait`.
    Woke,
    /// `Err`: the source or this datacenter does not respond.
    Listed(Result<Page, String>),
    /// One step of a page has ended.
    Ended {
        key: String,
        done: Done,
    },
    Saved,
    /// `Effect::Clean` has finished: the link is removed everywhere, and so are the import's temporary delete markers.
    Cleaned,
}

/// An action for the worker to perform.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// Return `Woke` at this time.
    Wait { until_ms: u64 },
    /// List the source's keys that follow `after`, and the local keys in the same range. If `here_after` is set, list
    /// just the local-only keys after `here_after`. `here_after` is needed because the key range of one source page may
    /// contain any number of local-only keys.
    List { after: Option<String>, here_after: Option<String> },
    /// Perform the steps of one key, in order. Several keys may be processed at the same time.
    Perform { key: String, steps: Vec<Step> },
    /// Store the progress.
    Save,
    /// Store this progress for display while the steps of a page are still running. This effect produces no event.
    Show(Box<ImportProgress>),
    /// Remove the link, wait until every datacenter has seen the removal, and then remove the delete markers if the
    /// bucket has no versioning. In such a bucket, deletes leave markers only during an import, so that the import does
    /// not restore the deleted objects.
    Clean,
    /// The import has ended.
    End,
}

/// Where the next page begins.
#[derive(Debug, Clone, PartialEq, Eq)]
struct PageEnd {
    next: Option<String>,
    here_next: Option<String>,
}

/// What the machine waits for.
#[derive(Debug, Clone, PartialEq, Eq)]
enum State {
    /// Waits for the time to begin or resume a pass.
    Waiting {
        until_ms: u64,
    },
    Listing,
    /// Waits for the steps of a page.
    Performing {
        left: usize,
        end: PageEnd,
    },
    /// Waits for a save before the next page or the next pass.
    Saving,
    Cleaning,
    Ended,
}

/// The import of one bucket.
#[derive(Debug, Clone)]
pub struct Job {
    progress: ImportProgress,
    state: State,
    retry_ms: u64,
    /// The total of imported bytes at the time of the last save.
    saved_bytes: u64,
    /// The progress before the page that is being copied: a restart continues from there.
    before_page: ImportProgress,
}

impl Job {
    /// Continues from the saved progress.
    pub fn new(progress: ImportProgress) -> Self {
        let (state, saved_bytes) = (State::Waiting { until_ms: 0 }, progress.imported.bytes);
        let progress = ImportProgress { in_page: Amount::default(), ..progress };
        Self { before_page: progress.clone(), progress, state, retry_ms: RETRY_MS_MIN, saved_bytes }
    }

    pub fn progress(&self) -> &ImportProgress {
        &self.progress
    }

    /// `link` is the current link; `None` if it was removed.
    pub fn step(&mut self, now_ms: u64, link: Option<&ImportLink>, event: Event) -> Vec<Effect> {
        match (std::mem::replace(&mut self.state, State::Ended), event) {
            (State::Waiting { until_ms }, Event::Woke) => self.wake(now_ms, link, until_ms),
            (State::Listing, Event::Listed(Ok(page))) => self.begin_page(now_ms, link, page),
            (State::Listing, Event::Listed(Err(reason))) => {
                self.progress.problem = reason;
                let until_ms = now_ms + self.retry_ms;
                self.retry_ms = (2 * self.retry_ms).min(RETRY_MS_MAX);
                self.state = State::Waiting { until_ms };
                vec![self.save(now_ms), Effect::Wait { until_ms: until_ms.min(now_ms + LOOK_MS) }]
            }
            (State::Performing { left, end }, Event::Ended { key, done }) => {
                self.count(&key, done);
                self.end_step(now_ms, left - 1, end)
            }
            (State::Saving, Event::Saved) => self.wake(now_ms, link, 0),
            (State::Cleaning, Event::Cleaned) => {
                (self.progress.cleaning, self.progress.finished) = (false, true);
                self.state = State::Ended;
                vec![self.save(now_ms), Effect::End]
            }
            // Ignore other events, such as `Saved` when the machine did not wait for the save to finish.
            (state, _) => {
                self.state = state;
                Vec::new()
            }
        }
    }

    /// Resumes a pass, begins one, or waits.
    fn wake(&mut self, now_ms: u64, link: Option<&ImportLink>, until_ms: u64) -> Vec<Effect> {
        let Some(link) = link else {
            // The link was removed by an operator, or by this machine before a restart.
            return self.clean(now_ms);
        };
        // The link exists, so the import continues even if it had begun to clean up or had finished. This can happen if
        // an operator changed the link while it was being removed.
        (self.progress.cleaning, self.progress.finished) = (false, false);
        let is_new = self.progress.began_ms == 0;
        let has_failed = self.progress.last_errors + self.progress.held_removals > 0;
        let is_last_due = link.cut_over && !(self.progress.after_cut_over && has_failed);
        let is_wanted = is_new && (link.pass_wanted > self.progress.passes || is_last_due);
        if link.paused || (now_ms < until_ms && !is_wanted) {
            self.state = State::Waiting { until_ms: if link.paused { 0 } else { until_ms } };
            return vec![Effect::Wait { until_ms: now_ms + LOOK_MS }];
        }
        if is_new {
            let progress = &mut self.progress;
            (progress.began_ms, progress.after, progress.here_after) = (now_ms, None, None);
            (progress.seen, progress.here) = Default::default();
            (progress.changes, progress.errors, progress.skipped) = (0, 0, 0);
            progress.holds_removals = progress.held_removals > 0;
            (progress.removals, progress.held_removals) = (0, 0);
            progress.failures.clear();
            progress.after_cut_over = link.cut_over;
            progress.name.clone_from(&link.name);
        }
        self.list()
    }

    fn list(&mut self) -> Vec<Effect> {
        self.state = State::Listing;
        vec![Effect::List { after: self.progress.after.clone(), here_after: self.progress.here_after.clone() }]
    }

    fn begin_page(&mut self, now_ms: u64, link: Option<&ImportLink>, page: Page) -> Vec<Effect> {
        self.retry_ms = RETRY_MS_MIN;
        self.progress.problem.clear();
        let Some(link) = link else { return self.clean(now_ms) };
        self.before_page.clone_from(&self.progress);
        let shows_any = self.progress.seen.versions > 0 || page.keys.iter().any(|key| !key.source.is_empty());
        let mut effects = Vec::new();
        let mut left = 0;
        for KeyState { key, source, here } in page.keys {
            source.iter().for_each(|version| self.progress.seen.add(version.size));
            let mut steps = reconcile(&source, &here, link.write_back);
            let missing = steps.iter().filter(|step| matches!(step, Step::Import { .. }));
            let (missing, missing_bytes) = missing.fold((0, 0), |sum, step| (sum.0 + 1, sum.1 + step.size()));
            self.progress.here.versions += source.len() as u64 - missing;
            self.progress.here.bytes += source.iter().map(|version| version.size).sum::<u64>() - missing_bytes;
            steps.retain(|step| !matches!(step, Step::Remove { .. }) || self.may_remove(link, shows_any));
            if !steps.is_empty() {
                left += steps.len();
                effects.push(Effect::Perform { key, steps });
            }
        }
        let end = PageEnd { next: page.next, here_next: page.here_next };
        if left == 0 {
            return self.end_page(now_ms, end);
        }
        self.state = State::Performing { left, end };
        effects
    }

    /// Counts a removal, and returns whether it is allowed. `shows_any` is whether the source has listed any version in
    /// this pass.
    fn may_remove(&mut self, link: &ImportLink, shows_any: bool) -> bool {
        let known = self.progress.total.versions.max(self.progress.seen.versions);
        let removals_max = REMOVALS_MAX.max(known * REMOVALS_PERCENT_MAX / 100);
        let is_usual = shows_any && !self.progress.holds_removals && self.progress.removals < removals_max;
        if link.deletes_accepted > self.progress.passes || is_usual {
            self.progress.removals += 1;
            return true;
        }
        self.progress.held_removals += 1;
        false
    }

    fn count(&mut self, key: &str, done: Done) {
        let progress = &mut self.progress;
        match done {
            Done::Imported { bytes, is_verified } => {
                progress.unverified += u64::from(!is_verified);
                progress.imported.add(bytes);
                progress.here.add(bytes);
                progress.changes += 1;
            }
            Done::Kept => progress.here.versions += 1,
            Done::Unneeded => {}
            Done::Removed => (progress.removed, progress.changes) = (progress.removed + 1, progress.changes + 1),
            Done::WrittenBack => progress.written_back += 1,
            Done::Skipped { reason } => {
                progress.skipped += 1;
                progress.keep_failure(key, reason);
            }
            Done::Failed { reason } => {
                progress.errors += 1;
                progress.keep_failure(key, reason);
            }
        }
    }

    fn end_step(&mut self, now_ms: u64, left: usize, end: PageEnd) -> Vec<Effect> {
        if left > 0 {
            self.state = State::Performing { left, end };
            return self.show(now_ms).into_iter().collect();
        }
        self.end_page(now_ms, end)
    }

    fn end_page(&mut self, now_ms: u64, end: PageEnd) -> Vec<Effect> {
        let progress = &mut self.progress;
        let PageEnd { next, here_next } = end;
        if here_next.is_some() || next.is_some() {
            if here_next.is_none() {
                progress.after = next;
            }
            progress.here_after = here_next;
            let was_shown = progress.saved_ms != self.before_page.saved_ms;
            if now_ms < progress.saved_ms + SAVE_MS && !was_shown {
                return self.list();
            }
            self.state = State::Saving;
            return vec![self.save(now_ms)];
        }
        let duration_ms = now_ms.saturating_sub(progress.began_ms);
        progress.passes += 1;
        progress.total = progress.seen;
        (progress.last_changes, progress.last_errors) = (progress.changes, progress.errors);
        let is_clean = progress.errors == 0 && progress.held_removals == 0;
        if is_clean {
            progress.complete_ms = progress.began_ms;
        }
        if progress.held_removals > 0 {
            progress.problem = format!(
                "{} versions are gone at the source, more than usual: if that is right, run `meridian import resume {} \
                 --accept-deletes`",
                progress.held_removals, progress.name
            );
        }
        let is_last = progress.after_cut_over && is_clean && progress.changes == 0;
        (progress.began_ms, progress.after, progress.here_after) = (0, None, None);
        if is_last {
            return self.clean(now_ms);
        }
        let until_ms = now_ms + (duration_ms / PAUSE_SHARE).clamp(PAUSE_MS_MIN, PAUSE_MS_MAX);
        self.state = State::Waiting { until_ms };
        vec![self.save(now_ms), Effect::Wait { until_ms: now_ms + LOOK_MS }]
    }

    fn save(&mut self, now_ms: u64) -> Effect {
        self.measure(now_ms);
        Effect::Save
    }

    /// Saves intermediate progress for display, at most every `SAVE_MS`. A page of large objects can take hours.
    fn show(&mut self, now_ms: u64) -> Option<Effect> {
        if now_ms < self.progress.saved_ms.max(self.progress.began_ms) + SAVE_MS {
            return None;
        }
        self.measure(now_ms);
        let (ImportProgress { here, rate, saved_ms, .. }, before) = (&self.progress, &self.before_page);
        let in_page = Amount { versions: here.versions - before.here.versions, bytes: here.bytes - before.here.bytes };
        Some(Effect::Show(Box::new(ImportProgress { in_page, rate: *rate, saved_ms: *saved_ms, ..before.clone() })))
    }

    /// Computes the transfer rate since the progress was last stored, or since the pass began.
    fn measure(&mut self, now_ms: u64) {
        let (bytes, progress) = (self.progress.imported.bytes, &mut self.progress);
        let duration_ms = now_ms.saturating_sub(progress.saved_ms.max(progress.began_ms));
        progress.rate = (bytes - self.saved_bytes) * 1000 / duration_ms.max(1);
        (progress.saved_ms, self.saved_bytes) = (now_ms, bytes);
    }

    fn clean(&mut self, now_ms: u64) -> Vec<Effect> {
        if self.progress.finished {
            self.state = State::Ended;
            return vec![Effect::End];
        }
        self.progress.cleaning = true;
        self.state = State::Cleaning;
        vec![self.save(now_ms), Effect::Clean]
    }
}

#[cfg(test)]
mod tests;
