//! Makes the addresses of anonymous clients take turns at the servers that check their passwords and codes.
//!
//! A sign-in first waits behind those of its own address, and then for a slot of the server, each in the order of
//! arrival. The number of waiting requests is limited like that of all unauthenticated ones.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The sign-ins of one address that run at once: half of the slots of a server.
const OF_ADDRESS_MAX: usize = 16;
const WAIT_MAX: Duration = Duration::from_secs(10);

/// The addresses that have sign-ins running.
#[derive(Default)]
pub(super) struct Turns(Mutex<BTreeMap<Option<IpAddr>, Weak<Semaphore>>>);

impl Turns {
    /// `None` if the wait has timed out.
    pub async fn wait(&self, address: Option<IpAddr>) -> Option<OwnedSemaphorePermit> {
        let slots = self.slots_of(address.map(network_of));
        tokio::time::timeout(WAIT_MAX, slots.acquire_owned()).await.ok()?.ok()
    }

    fn slots_of(&self, network: Option<IpAddr>) -> Arc<Semaphore> {
        let mut all = self.0.lock();
        all.retain(|_, slots| slots.strong_count() > 0);
        let slots = all.get(&network).and_then(Weak::upgrade);
        let slots = slots.unwrap_or_else(|| Arc::new(Semaphore::new(OF_ADDRESS_MAX)));
        all.insert(network, Arc::downgrade(&slots));
        slots
    }
}

/// One host usually has a whole /64 of IPv6.
fn network_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & !u128::from(u64::MAX)).into(),
        address => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_network_waits_only_behind_itself() {
        let (turns, mut held) = (Turns::default(), Vec::new());
        for host in 0..OF_ADDRESS_MAX {
            held.push(turns.wait(format!("2001:db8::{host:x}").parse().ok()).await.unwrap());
        }
        assert!(turns.wait("2001:db8::ffff".parse().ok()).await.is_none());
        assert!(turns.wait("2001:db8:1::1".parse().ok()).await.is_some());
        held.pop();
        assert!(turns.wait("2001:db8::ffff".parse().ok()).await.is_some());
    }
}
