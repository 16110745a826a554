//! Connects to a host that has several addresses, with the staggered race of RFC 8305.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::net::{TcpStream, ToSocketAddrs, lookup_host};
use tokio::time::sleep;

use crate::{Keepalive, configure};

/// Time after the start of an attempt at which the next one starts (RFC 8305, section 5).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// Maximum number of addresses of one host that are tried.
const ADDRESSES_MAX: usize = 16;

/// Returns a [configured](configure) connection to the first address of `host` that accepts one. The caller must apply a
/// timeout.
///
/// # Errors
///
/// Returns the error of the lookup, or that of the last attempt to fail.
pub async fn connect(host: impl ToSocketAddrs, keepalive: &Keepalive) -> io::Result<TcpStream> {
    let stream = race(lookup_host(host).await?, TcpStream::connect).await??;
    configure(&stream, keepalive)?;
    Ok(stream)
}

/// Runs `attempt` for one address after another, and returns the first success or the last failure. An attempt starts
/// 250 ms after the previous one, or as soon as one fails. The other attempts are cancelled.
///
/// # Errors
///
/// Fails if there is no address.
pub async fn race<T, E, F: Future<Output = Result<T, E>>>(
    addresses: impl IntoIterator<Item = SocketAddr>,
    mut attempt: impl FnMut(SocketAddr) -> F,
) -> io::Result<Result<T, E>> {
    let mut addresses = alternate_families(addresses.into_iter().collect()).into_iter();
    let mut attempts = FuturesUnordered::new();
    loop {
        attempts.extend(addresses.next().map(&mut attempt));
        let has_next = addresses.len() > 0;
        tokio::select! {
            biased;
            result = attempts.next() => match result {
                Some(Err(_)) if has_next || !attempts.is_empty() => {}
                Some(result) => return Ok(result),
                None => return Err(io::Error::new(io::ErrorKind::NotFound, "the host name has no address")),
            },
            () = sleep(ATTEMPT_DELAY), if has_next => {}
        }
    }
}

/// Alternates between IPv4 and IPv6, beginning with the resolver's first choice (RFC 8305, section 4).
fn alternate_families(addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let prefers_ipv6 = addresses.first().is_some_and(SocketAddr::is_ipv6);
    let mut counts = [0, 0];
    let mut ranked: Vec<_> = (addresses.into_iter())
        .map(|address| {
            let family = usize::from(address.is_ipv6() != prefers_ipv6);
            counts[family] += 1;
            (counts[family], family, address)
        })
        .collect();
    ranked.sort_unstable();
    ranked
        .into_iter()
        .take(ADDRESSES_MAX)
        .map(|(.., address)| address)
        .collect()
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    /// Races attempts that each succeed or fail after some milliseconds. Returns the number of the deciding attempt,
    /// and the elapsed milliseconds.
    async fn run(attempts: &[Result<u64, u64>]) -> (Result<u16, u16>, u128) {
        let started = Instant::now();
        let addresses = (0..)
            .zip(attempts)
            .map(|(port, _)| SocketAddr::from(([127, 0, 0, 1], port)));
        let result = race(addresses, async |address: SocketAddr| {
            let (port, outcome) = (address.port(), attempts[usize::from(address.port())]);
            sleep(Duration::from_millis(outcome.unwrap_or_else(|ms| ms))).await;
            outcome.map(|_| port).map_err(|_| port)
        });
        (result.await.unwrap(), started.elapsed().as_millis())
    }

    #[tokio::test(start_paused = true)]
    async fn next_attempt_starts_after_the_delay_or_a_failure() {
        assert_eq!(run(&[Ok(100), Ok(1)]).await, (Ok(0), 100));
        assert_eq!(run(&[Err(60_000), Err(60_000), Ok(10)]).await, (Ok(2), 510));
        assert_eq!(run(&[Err(10), Ok(10)]).await, (Ok(1), 20));
        assert_eq!(run(&[Ok(900), Err(10)]).await, (Ok(0), 900));
        assert_eq!(run(&[Err(900), Err(10)]).await, (Err(0), 900));
        assert!(race([], TcpStream::connect).await.is_err());
    }

    #[test]
    fn families_alternate() {
        let parse = |texts: [&str; 4]| texts.map(|text| text.parse::<SocketAddr>().unwrap()).to_vec();

        assert_eq!(
            alternate_families(parse(["[::2]:1", "[::1]:1", "[::3]:1", "127.0.0.1:1"])),
            parse(["[::2]:1", "127.0.0.1:1", "[::1]:1", "[::3]:1"])
        );
    }
}
