//! Lets the accounts take turns, so that the large buckets of one do not delay the rules of the others.

use std::collections::BTreeMap;

use futures::future::join_all;
use tokio::sync::{Semaphore, SemaphorePermit};

/// The pages that a worker has in memory at once.
const PAGES_MAX: usize = 2;

/// A walk holds a turn for one page. The accounts that wait get theirs in order.
pub struct Turns(Semaphore);

impl Default for Turns {
    fn default() -> Self {
        Self(Semaphore::new(PAGES_MAX))
    }
}

impl Turns {
    pub async fn take(&self) -> SemaphorePermit<'_> {
        self.0.acquire().await.expect("it is never closed")
    }
}

/// Runs the walks of each account one after another, and those of all accounts together. Each comes with its account.
pub async fn by_account<T>(walks: Vec<(String, impl Future<Output = T>)>) -> Vec<T> {
    let mut accounts = BTreeMap::<_, Vec<_>>::new();
    walks.into_iter().for_each(|(account, walk)| accounts.entry(account).or_default().push(walk));
    let mut runs = Vec::new();
    for walks in accounts.into_values() {
        runs.push(async move {
            let mut results = Vec::new();
            for walk in walks {
                results.push(walk.await);
            }
            results
        });
    }
    join_all(runs).await.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;

    #[tokio::test]
    async fn a_small_account_does_not_wait_for_large_ones() {
        let (turns, ended) = (Turns::default(), Mutex::new(Vec::new()));
        let walk = async |account: &'static str, pages: u32| {
            for _ in 0..pages {
                let _turn = turns.take().await;
                tokio::task::yield_now().await;
            }
            ended.lock().push(account);
        };
        let walks = [("a", 50), ("a", 50), ("b", 50), ("c", 50), ("d", 1)];
        by_account(walks.into_iter().map(|(account, pages)| (account.to_owned(), walk(account, pages))).collect())
            .await;
        assert_eq!(ended.lock()[0], "d");
    }
}
