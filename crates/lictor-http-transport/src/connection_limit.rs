//! Limits the number of connections per client IP address.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use lictor_node::ConnectionSlot;
use parking_lot::Mutex;

/// Counts open connections per IP address. Addresses without connections are removed.
#[derive(Debug)]
pub(crate) struct ConnLimiter {
    /// Maximum connections per address. 0 means unlimited.
    limit: AtomicU32,
    /// Number of open connections per IP address. The lock is held only to update one count.
    open: Mutex<HashMap<IpAddr, u32>>,
}

/// A permit for one connection. Dropping it decrements its address's count.
#[derive(Debug)]
pub(crate) struct ConnPermit {
    limiter: Arc<ConnLimiter>,
    address: IpAddr,
    _slot: ConnectionSlot,
}

impl ConnLimiter {
    pub(crate) fn new(limit: u32) -> Self {
        Self {
            limit: AtomicU32::new(limit),
            open: Mutex::new(HashMap::new()),
        }
    }

    /// Changes the limit. Connections that are already open are not affected.
    pub(crate) fn set_limit(&self, limit: u32) {
        self.limit.store(limit, Ordering::Relaxed);
    }

    /// Acquires a permit for a new connection. Returns `None` if the address is at its limit.
    pub(crate) fn try_acquire(
        limiter: &Arc<Self>,
        address: IpAddr,
        slot: ConnectionSlot,
    ) -> Option<ConnPermit> {
        let limit = limiter.limit.load(Ordering::Relaxed);
        let mut open = limiter.open.lock();
        let count = open.entry(address).or_insert(0);
        if limit != 0 && *count >= limit {
            return None;
        }
        *count += 1;
        Some(ConnPermit {
            limiter: Arc::clone(limiter),
            address,
            _slot: slot,
        })
    }
}

impl ConnPermit {
    /// Returns the client's IP address.
    pub(crate) fn address(&self) -> IpAddr {
        self.address
    }
}

impl Drop for ConnPermit {
    fn drop(&mut self) {
        let mut open = self.limiter.open.lock();
        if let Some(count) = open.get_mut(&self.address) {
            *count -= 1;
            if *count == 0 {
                open.remove(&self.address);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use lictor_node::{ConnectionBudget, ConnectionClass};

    use super::*;

    fn acquire(limiter: &Arc<ConnLimiter>, address: IpAddr) -> Option<ConnPermit> {
        let slot = ConnectionBudget::new(1).try_admit(ConnectionClass::Api).unwrap();
        ConnLimiter::try_acquire(limiter, address, slot)
    }

    #[test]
    fn limit_is_per_address_and_closing_releases_a_permit() {
        let limiter = Arc::new(ConnLimiter::new(2));
        let [a, b] = [IpAddr::from([127, 0, 0, 1]), IpAddr::from([127, 0, 0, 2])];

        let first = acquire(&limiter, a).unwrap();
        let _second = acquire(&limiter, a).unwrap();

        assert!(acquire(&limiter, a).is_none());
        assert!(acquire(&limiter, b).is_some());
        drop(first);
        assert!(acquire(&limiter, a).is_some());
        assert_eq!(limiter.open.lock().len(), 1);
    }

    #[test]
    fn zero_limit_means_unlimited() {
        let limiter = Arc::new(ConnLimiter::new(0));
        let permits: Vec<_> = (0..1000)
            .map(|_| acquire(&limiter, IpAddr::from([127, 0, 0, 1])))
            .collect();

        assert!(permits.iter().all(Option::is_some));
    }
}
