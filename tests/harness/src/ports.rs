//! Allocates ports for servers, without collisions between concurrent tests.
//!
//! A port is reserved by binding an abstract Unix socket that is named after it. The kernel ends the reservation when the
//! process exits, so any number of test processes can share the range. The Python harness follows the same protocol.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::hash::{BuildHasher as _, RandomState};
use std::io::ErrorKind;
use std::net::{Ipv4Addr, TcpListener};
use std::ops::Range;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener};

use anyhow::{Context as _, Result, bail};

/// Below the ephemeral range, so that no outgoing connection takes a server's port between a kill and a restart.
const PORTS: Range<u16> = 11_000..29_000;
/// Each reservation holds a file descriptor. Beyond this number, a thread gives up its oldest one.
const RESERVATIONS_PER_THREAD_MAX: usize = 256;

thread_local! {
    static RESERVATIONS: RefCell<VecDeque<UnixListener>> = const { RefCell::new(VecDeque::new()) };
}

/// Returns an unused port, and reserves it until the calling thread ends. A killed server can therefore restart on its ports.
pub fn free_port() -> Result<u16> {
    let start = usize::try_from(RandomState::new().hash_one(()) % u64::from(PORTS.end - PORTS.start))?;
    for port in PORTS.cycle().skip(start).take(PORTS.len()) {
        let Some(reservation) = reserve(port)? else {
            continue;
        };
        if TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok() {
            RESERVATIONS.with_borrow_mut(|held| {
                held.push_front(reservation);
                held.truncate(RESERVATIONS_PER_THREAD_MAX);
            });
            return Ok(port);
        }
    }
    bail!("no port is free in {PORTS:?}")
}

/// Returns `None` if the port is already reserved.
fn reserve(port: u16) -> Result<Option<UnixListener>> {
    let name = SocketAddr::from_abstract_name(format!("lictor-test-port-{port}"))?;
    match UnixListener::bind_addr(&name) {
        Err(error) if error.kind() == ErrorKind::AddrInUse => Ok(None),
        result => result.map(Some).context("failed to reserve a port"),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::Barrier;
    use std::thread;

    use super::*;

    /// Without reservations, 500 random ports from the range would collide in 999 of 1,000 runs.
    #[test]
    fn concurrent_tests_get_different_ports() {
        let all_allocated = Barrier::new(20);
        let allocate = || {
            let ports: Result<Vec<u16>> = (0..25).map(|_| free_port()).collect();
            all_allocated.wait();
            ports.unwrap()
        };

        let ports: BTreeSet<u16> = thread::scope(|scope| {
            let threads: Vec<_> = (0..20).map(|_| scope.spawn(allocate)).collect();
            threads
                .into_iter()
                .flat_map(|thread| thread.join().unwrap())
                .collect()
        });

        assert_eq!(ports.len(), 500);
    }
}
