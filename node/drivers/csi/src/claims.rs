//! Lets one operation at a time work on a volume.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tonic::Status;

/// The most operations that run at once.
const CLAIMS_MAX: usize = 256;

#[derive(Default)]
pub struct Claims {
    taken: Mutex<BTreeSet<String>>,
    released: Notify,
}

/// Dropping it releases the key.
pub struct Claim<'a>(&'a Claims, String);

impl Claims {
    /// Fails with ABORTED if the key is taken, as CSI demands.
    pub fn take(&self, key: &str) -> Result<Claim<'_>, Status> {
        let mut taken = self.taken.lock();
        if taken.len() >= CLAIMS_MAX || !taken.insert(key.to_owned()) {
            return Err(Status::aborted(format!("{key} must wait for another operation; repeat the call")));
        }
        Ok(Claim(self, key.to_owned()))
    }

    pub async fn wait_for(&self, key: &str) -> Claim<'_> {
        loop {
            let released = self.released.notified();
            match self.take(key) {
                Ok(claim) => return claim,
                Err(_) => released.await,
            }
        }
    }
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.0.taken.lock().remove(&self.1);
        self.0.released.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_key_has_one_holder_at_a_time() {
        let claims = Claims::default();
        let first = claims.take("a").unwrap();
        assert!(claims.take("a").is_err() && claims.take("b").is_ok());
        let mut second = Box::pin(claims.wait_for("a"));
        assert!(second.as_mut().now_or_never().is_none());
        drop(first);
        assert!(second.now_or_never().is_some());
    }
}
