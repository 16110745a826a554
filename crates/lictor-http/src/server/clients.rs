//! Limits the number of connections per client IP address.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use parking_lot::Mutex;

/// Counts open connections per IP address. Addresses without connections are removed.
#[derive(Debug)]
pub(crate) struct Clients {
    /// Maximum connections per address. 0 means unlimited.
    limit: AtomicU32,
    /// Locked only to update one counter.
    open: Mutex<HashMap<IpAddr, u32>>,
}

/// A permit for one connection. Dropping it decrements its address's count.
#[derive(Debug)]
pub(crate) struct Slot {
    clients: Arc<Clients>,
    address: IpAddr,
}

impl Clients {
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
    pub(crate) fn enter(clients: &Arc<Self>, address: IpAddr) -> Option<Slot> {
        let limit = clients.limit.load(Ordering::Relaxed);
        let mut open = clients.open.lock();
        let count = open.entry(address).or_insert(0);
        if limit != 0 && *count >= limit {
            return None;
        }
        *count += 1;
        Some(Slot {
            clients: Arc::clone(clients),
            address,
        })
    }
}

impl Slot {
    /// Returns the client's IP address.
    pub(crate) fn address(&self) -> IpAddr {
        self.address
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut open = self.clients.open.lock();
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
    use super::*;

    #[test]
    fn each_address_has_its_own_limit_and_closing_frees_a_place() {
        let clients = Arc::new(Clients::new(2));
        let [a, b] = [IpAddr::from([127, 0, 0, 1]), IpAddr::from([127, 0, 0, 2])];

        let first = Clients::enter(&clients, a).unwrap();
        let _second = Clients::enter(&clients, a).unwrap();

        assert!(Clients::enter(&clients, a).is_none());
        assert!(Clients::enter(&clients, b).is_some());
        drop(first);
        assert!(Clients::enter(&clients, a).is_some());
        assert_eq!(clients.open.lock().len(), 1);
    }

    #[test]
    fn a_limit_of_zero_is_none() {
        let clients = Arc::new(Clients::new(0));
        let slots: Vec<_> = (0..1000)
            .map(|_| Clients::enter(&clients, IpAddr::from([127, 0, 0, 1])))
            .collect();

        assert!(slots.iter().all(Option::is_some));
    }
}
