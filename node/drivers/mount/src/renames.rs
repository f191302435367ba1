//! Delays the opening of a file while it is being renamed. Otherwise the open file would still refer to the object's
//! old key.

use tokio::sync::{RwLock, RwLockReadGuard, watch};

/// The paths that are being renamed or replaced.
#[derive(Default)]
pub struct Renames {
    paths: watch::Sender<Vec<String>>,
    /// Held for reading while a file is being opened.
    opening: RwLock<()>,
}

/// The guard of a running rename. Until it is dropped, no file at or below `paths` is opened.
pub struct Renaming<'r> {
    renames: &'r Renames,
    paths: [&'r str; 2],
}

/// Whether `path` is `directory`, or below it.
pub fn is_within(path: &str, directory: &str) -> bool {
    path.strip_prefix(directory).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

impl Renames {
    /// Marks the paths as being renamed, and waits until no file is in the process of being opened.
    pub async fn begin<'r>(&'r self, paths: [&'r str; 2]) -> Renaming<'r> {
        self.paths.send_modify(|known| known.extend(paths.map(str::to_owned)));
        let renaming = Renaming { renames: self, paths };
        drop(self.opening.write().await);
        renaming
    }

    /// Waits until a file is not being renamed, and returns its path and a guard. `path` is called on each attempt to
    /// get the current path of the file. No rename begins until the guard is dropped.
    pub async fn opening<E>(
        &self,
        path: impl Fn() -> Result<String, E>,
    ) -> Result<(String, RwLockReadGuard<'_, ()>), E> {
        let mut paths = self.paths.subscribe();
        loop {
            let guard = self.opening.read().await;
            // The order of the next two reads matters. A rename first updates the file's path, and then removes its
            // entries from the list of renamed paths. If we read the file's path first, the rename could finish before
            // we read the list. The outdated path would then pass the check.
            let renamed = paths.borrow_and_update().clone();
            let path = path()?;
            if !renamed.iter().any(|renamed| is_within(&path, renamed)) {
                return Ok((path, guard));
            }
            drop(guard);
            paths.changed().await.expect("`self` owns the sender, so the channel is open");
        }
    }
}

impl Drop for Renaming<'_> {
    fn drop(&mut self) {
        self.renames.paths.send_modify(|known| {
            for path in self.paths {
                if let Some(position) = known.iter().position(|known| known == path) {
                    known.swap_remove(position);
                }
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn only_files_below_a_renamed_path_wait() {
        let renames = Renames::default();
        let opening = |path: &'static str| renames.opening(move || Ok::<_, ()>(path.to_owned())).boxed();
        let opened = opening("a/b").await;
        let mut beginning = renames.begin(["a", "c"]).boxed();
        assert!((&mut beginning).now_or_never().is_none(), "a rename must wait for a running open");
        drop(opened);
        let renaming = beginning.await;
        let mut waiting = opening("a/b");
        assert!((&mut waiting).now_or_never().is_none() && opening("ab").now_or_never().is_some());
        drop(renaming);
        assert!(waiting.await.is_ok());
    }
}
