//! Keeps one account from taking all slots of a kind, however many keys and connections it has.

use std::collections::HashMap;
use std::sync::Arc;

/// An account gets a further slot only while it holds fewer than this many for each free one. So it can use seven
/// eighths of what the others leave.
const HELD_PER_FREE_MAX: usize = 7;

/// The slots that each account holds.
#[derive(Debug, Default)]
pub(crate) struct Shares(HashMap<Arc<str>, (Arc<str>, usize)>);

impl Shares {
    /// Counts a slot, if the account may have one of the `free` slots. Pass the result to `give_back`.
    pub fn take(&mut self, account: &str, free: usize) -> Option<Arc<str>> {
        if let Some((name, held)) = self.0.get_mut(account) {
            return (*held < HELD_PER_FREE_MAX * free).then(|| {
                *held += 1;
                Arc::clone(name)
            });
        }
        let name: Arc<str> = (free > 0).then(|| account.into())?;
        self.0.insert(Arc::clone(&name), (Arc::clone(&name), 1));
        Some(name)
    }

    pub fn give_back(&mut self, account: &str) {
        match self.0.get_mut(account) {
            Some((_, held)) if *held > 1 => *held -= 1,
            _ => drop(self.0.remove(account)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_account_leaves_slots_for_the_next() {
        let (mut shares, mut free) = (Shares::default(), 4096);
        let mut fill = |account| {
            let before = free;
            while shares.take(account, free).is_some() {
                free -= 1;
            }
            before - free
        };
        assert_eq!(["a", "b", "c", "a"].map(&mut fill), [3584, 448, 56, 0]);
    }
}
