//! Tests of the import job. The source and the datacenter are simulated in memory, and failures and restarts can occur
//! at any moment.

use std::collections::BTreeMap;

use meridian_object::VersionId;
use meridian_types::DatacenterId;
use proptest::prelude::{any, prop_assert, prop_assert_eq, proptest};

use super::*;

/// The number of source keys in one page.
const PAGE: usize = 3;
/// An import must end within this many effects. An `Effect` is an action that the job requests, such as a listing.
const EFFECTS_MAX: usize = 5_000;

fn link() -> ImportLink {
    ImportLink::new("http://source", "r", "k", "b", DatacenterId::new(1).unwrap())
}

fn version(modified_ms: u64) -> SourceVersion {
    SourceVersion { id: None, modified_ms, etag: Some(modified_ms.to_string()), size: 10 }
}

/// A simulated unversioned source, and the local bucket that it is imported into.
struct World {
    link: Option<ImportLink>,
    source: BTreeMap<String, SourceVersion>,
    here: BTreeMap<String, HereVersion>,
    /// The progress as it was saved.
    saved: ImportProgress,
    now_ms: u64,
    /// The state of the random generator that decides which operations fail.
    chances: u64,
    fails_per_mille: u64,
}

impl World {
    fn new(keys: usize) -> Self {
        let source = (0..keys).map(|number| (format!("k{number:02}"), version(number as u64))).collect();
        let (here, saved) = (BTreeMap::new(), ImportProgress::default());
        Self { link: Some(link()), source, here, saved, now_ms: 1_000, chances: 0, fails_per_mille: 0 }
    }

    fn fails(&mut self) -> bool {
        self.chances = self.chances.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.chances >> 33) % 1000 < self.fails_per_mille
    }

    fn page(&self, after: Option<&str>, here_after: Option<&str>) -> Page {
        let is_behind = |key: &&String| after.is_none_or(|after| key.as_str() > after);
        let listed: Vec<&String> = self.source.keys().filter(is_behind).take(PAGE + 1).collect();
        let next = (listed.len() > PAGE).then(|| listed[PAGE - 1].clone());
        let is_in_page = |key: &&String| next.as_ref().is_none_or(|next| *key <= next);
        let mut keys: Vec<&String> = self.source.keys().chain(self.here.keys()).filter(is_behind).collect();
        keys.sort();
        keys.dedup();
        let state = |key: &String| KeyState {
            key: key.clone(),
            source: self.source.get(key).cloned().into_iter().collect(),
            here: self.here.get(key).cloned().into_iter().collect(),
        };
        let mut keys: Vec<KeyState> = keys.into_iter().filter(is_in_page).map(state).collect();
        // A page contains at most one key that exists locally but not at the source. If there are more such keys,
        // `here_next` makes the job request them in later pages.
        if let Some(here_after) = here_after {
            keys.retain(|key| key.source.is_empty() && key.key.as_str() > here_after);
        }
        let only_here: Vec<String> = keys.iter().filter(|key| key.source.is_empty()).map(|it| it.key.clone()).collect();
        let here_next = only_here.first().filter(|_| only_here.len() > 1).cloned();
        keys.retain(|key| !key.source.is_empty() || here_next.as_ref().is_none_or(|next| key.key <= *next));
        Page { keys, next, here_next }
    }

    fn perform(&mut self, key: &str, step: &Step) -> Done {
        if self.fails() {
            return Done::Failed { reason: "the source does not respond".to_owned() };
        }
        match step {
            Step::Import { source, .. } => {
                let (modified_ms, etag, size) = (source.modified_ms, source.etag.clone(), source.size);
                let new =
                    HereVersion { version: VersionId::Null, modified_ms, etag, size, is_imported: true, id: None };
                self.here.insert(key.to_owned(), new);
                Done::Imported { bytes: size, is_verified: true }
            }
            Step::Remove { .. } => {
                self.here.remove(key);
                Done::Removed
            }
            Step::WriteBack { .. } | Step::DeleteBack { .. } => Done::WrittenBack,
        }
    }

    /// Runs a `Job` until it ends or `is_enough` returns true. If failures are enabled, the job is also restarted at
    /// random. Returns false if the job is still running after `EFFECTS_MAX` effects.
    fn run(&mut self, is_enough: impl Fn(&World, &ImportProgress) -> bool) -> bool {
        let mut job = Job::new(self.saved.clone());
        let mut effects = job.step(self.now_ms, self.link.as_ref(), Event::Woke);
        for _ in 0..EFFECTS_MAX {
            if is_enough(self, job.progress()) {
                return true;
            }
            assert!(!effects.is_empty(), "the import hangs: {job:?}");
            if self.fails_per_mille > 0 && self.fails() {
                job = Job::new(self.saved.clone());
                effects = job.step(self.now_ms, self.link.as_ref(), Event::Woke);
                continue;
            }
            let events = match effects.remove(0) {
                Effect::End => return true,
                Effect::Wait { until_ms } => {
                    self.now_ms = self.now_ms.max(until_ms);
                    vec![Event::Woke]
                }
                Effect::List { .. } if self.fails() => vec![Event::Listed(Err("no response".to_owned()))],
                Effect::List { after, here_after } => {
                    vec![Event::Listed(Ok(self.page(after.as_deref(), here_after.as_deref())))]
                }
                Effect::Perform { key, steps } => {
                    let ended = |step: &Step| Event::Ended { key: key.clone(), done: self.perform(&key, step) };
                    steps.iter().map(ended).collect()
                }
                Effect::Save => {
                    self.saved = job.progress().clone();
                    vec![Event::Saved]
                }
                Effect::Show(progress) => {
                    self.saved = *progress;
                    Vec::new()
                }
                Effect::Clean => {
                    self.link = None;
                    vec![Event::Cleaned]
                }
            };
            self.now_ms += 7;
            for event in events {
                effects.extend(job.step(self.now_ms, self.link.as_ref(), event));
            }
        }
        false
    }

    fn is_equal(&self) -> bool {
        let there = self.source.iter().map(|(key, version)| (key, version.modified_ms));
        there.eq(self.here.iter().map(|(key, version)| (key, version.modified_ms)))
    }
}

#[test]
fn an_import_follows_its_source_and_ends_after_the_cut_over() {
    let mut world = World::new(8);
    assert!(world.run(|_, progress| progress.passes == 2));
    assert!(world.is_equal());
    assert_eq!((world.saved.imported.versions, world.saved.total.bytes), (8, 80));
    world.source.insert("k03x".to_owned(), version(99));
    world.source.remove("k05");
    world.link.as_mut().unwrap().cut_over = true;
    assert!(world.run(|_, _| false));
    assert!(world.is_equal() && world.link.is_none() && world.saved.finished);
    assert_eq!((world.saved.imported.versions, world.saved.removed), (9, 1));
    assert!(world.run(|_, _| false), "a finished import must end at once");
}

#[test]
fn a_slow_page_shows_its_progress_and_is_counted_once_after_a_restart() {
    let mut world = World::new(PAGE);
    let (mut job, link) = (Job::new(ImportProgress::default()), link());
    job.step(1_000, Some(&link), Event::Woke);
    let steps = job.step(1_000, Some(&link), Event::Listed(Ok(world.page(None, None))));
    let Effect::Perform { key, steps } = &steps[0] else { panic!("{steps:?}") };
    let ended = Event::Ended { key: key.clone(), done: world.perform(key, &steps[0]) };
    let effects = job.step(11_000, Some(&link), ended);
    let [Effect::Show(shown)] = &effects[..] else { panic!("{effects:?}") };
    assert_eq!((shown.in_page, shown.rate), (Amount { versions: 1, bytes: 10 }, 1));
    (world.saved, world.now_ms) = ((**shown).clone(), 12_000);
    assert!(world.run(|world, _| world.saved.passes == 1));
    let all = Amount { versions: 3, bytes: 30 };
    assert_eq!((world.saved.total, world.saved.here, world.saved.in_page), (all, all, Amount::default()));
}

#[test]
fn a_paused_import_does_nothing_until_it_is_resumed() {
    let mut world = World::new(8);
    world.link.as_mut().unwrap().paused = true;
    assert!(world.run(|world, _| world.now_ms > 100_000));
    assert!(world.here.is_empty());
    world.link.as_mut().unwrap().paused = false;
    assert!(world.run(|_, progress| progress.passes == 1) && world.is_equal());
}

#[test]
fn an_empty_source_removes_no_objects_until_the_deletes_are_accepted() {
    let mut world = World::new(8);
    assert!(world.run(|_, progress| progress.passes == 1));
    world.source.clear();
    world.link.as_mut().unwrap().cut_over = true;
    assert!(world.run(|world, _| world.saved.passes == 4));
    assert_eq!((world.here.len(), world.saved.held_removals), (8, 8));
    assert!(world.saved.problem.contains("--accept-deletes"), "{}", world.saved.problem);
    world.link.as_mut().unwrap().deletes_accepted = world.saved.passes + 1;
    assert!(world.run(|_, _| false) && world.here.is_empty());
}

#[test]
fn repeated_passes_remove_at_most_a_tenth_of_the_bucket_when_the_source_loses_keys() {
    let mut world = World::new(300);
    assert!(world.run(|world, _| world.saved.passes == 1));
    let lost: Vec<String> = world.source.keys().skip(100).cloned().collect();
    lost.iter().for_each(|key| drop(world.source.remove(key)));
    assert!(world.run(|world, _| world.saved.passes == 9));
    assert_eq!((world.here.len(), world.saved.held_removals), (270, 170), "at most a tenth may be removed");
    // The lost keys are restored at the source.
    lost.iter().for_each(|key| drop(world.source.insert(key.clone(), version(7_000))));
    assert!(world.run(|world, _| world.saved.passes == 11));
    assert!(world.is_equal() && world.saved.held_removals == 0);
    world.source.remove("k00");
    assert!(world.run(|world, _| world.saved.passes == 12) && world.is_equal(), "removals are still held");
}

#[test]
fn a_requested_pass_begins_without_the_usual_pause() {
    let mut world = World::new(2);
    assert!(world.run(|_, progress| progress.passes == 1));
    let before_ms = world.now_ms;
    world.link.as_mut().unwrap().pass_wanted = 2;
    assert!(world.run(|_, progress| progress.passes == 2));
    assert!(world.now_ms < before_ms + PAUSE_MS_MIN, "{} ms", world.now_ms - before_ms);
}

proptest! {
    #[test]
    fn imports_survive_failures_and_restarts(
        keys in 0usize..20, seed in any::<u64>(), fails_per_mille in 0u64..120, changes in 0usize..6
    ) {
        let mut world = World { chances: seed, fails_per_mille, ..World::new(keys) };
        world.run(|_, progress| progress.passes > 0);
        for number in 0..changes {
            world.source.insert(format!("k{:02}", number * 5), version(1_000 + number as u64));
        }
        // A client writes an object to the local bucket. The import must not change that object.
        let (version, etag) = (VersionId::Null, Some("own".to_owned()));
        let written = HereVersion { version, modified_ms: 5_000, etag, size: 1, is_imported: false, id: None };
        world.here.insert("k00".to_owned(), written.clone());
        world.link.as_mut().unwrap().cut_over = true;
        prop_assert!(world.run(|_, _| false), "the import does not end: {:?}", world.saved);
        prop_assert_eq!(world.here.remove("k00"), Some(written));
        world.source.remove("k00");
        prop_assert!(world.is_equal());
    }
}
