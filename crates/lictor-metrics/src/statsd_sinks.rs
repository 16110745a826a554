//! Sends metrics to statsd, statsite and `DogStatsD` servers. Nothing is queued: a batch that fails is dropped.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use lictor_proto::settings::TelemetrySettings;
use lictor_telemetry::{HostnameUse, MetricsEncoder, StatsdDialect};
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpStream, UdpSocket, UnixDatagram};
use tokio::time::Instant;

/// Maximum size of a datagram, which avoids IP fragmentation. Only a single longer line exceeds it.
const DATAGRAM_MAX_BYTES: usize = 1400;
/// Maximum time to connect and to send one batch.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);
/// Age at which a connection is replaced, so that it follows a host name to a new address.
const CONNECTION_MAX_AGE: Duration = Duration::from_secs(60);
/// Minimum interval between warnings about one server.
const WARNING_INTERVAL: Duration = Duration::from_secs(600);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protocol {
    Statsd,
    Statsite,
    DogStatsd,
}

impl Protocol {
    pub(crate) fn address(self, settings: &TelemetrySettings) -> Option<&str> {
        match self {
            Self::Statsd => settings.statsd_address.as_deref(),
            Self::Statsite => settings.statsite_address.as_deref(),
            Self::DogStatsd => settings.dogstatsd_address.as_deref(),
        }
    }
}

/// The connection to one server.
pub(crate) struct Sink {
    protocol: Protocol,
    /// The socket, with its configured address and the time at which it was opened.
    connection: Option<(Socket, String, Instant)>,
    warned_at: Option<Instant>,
}

enum Socket {
    Udp(UdpSocket, SocketAddr),
    Unix(UnixDatagram),
    Tcp(TcpStream),
}

impl Sink {
    pub(crate) fn new(protocol: Protocol) -> Self {
        Self {
            protocol,
            connection: None,
            warned_at: None,
        }
    }

    pub(crate) async fn send(&mut self, batch: &MetricsEncoder, settings: &TelemetrySettings) {
        let Some(address) = self.protocol.address(settings) else {
            return;
        };
        let (hostname_use, dialect) = match self.protocol {
            Protocol::Statsd | Protocol::Statsite => (HostnameUse::Included, StatsdDialect::Plain),
            Protocol::DogStatsd => (
                HostnameUse::Omitted,
                StatsdDialect::Tagged(&settings.dogstatsd_tags),
            ),
        };
        let lines = batch.renamed(&settings.names, hostname_use).statsd(dialect);
        let sent = tokio::time::timeout(SEND_TIMEOUT, self.try_send(address, &lines)).await;
        if let Err(error) = sent.unwrap_or_else(|elapsed| Err(elapsed.into()))
            && self.warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL)
        {
            self.warned_at = Some(Instant::now());
            tracing::warn!(address, %error, "failed to send metrics; dropping them until the server is reachable");
        }
    }

    /// Keeps the connection only if all lines were sent, so that no line follows a partial one.
    async fn try_send(&mut self, address: &str, lines: &str) -> io::Result<()> {
        let (mut socket, address, opened) = match self.connection.take() {
            Some(open) if open.1 == address && open.2.elapsed() < CONNECTION_MAX_AGE => open,
            _ => (
                Socket::open(self.protocol, address).await?,
                address.to_owned(),
                Instant::now(),
            ),
        };
        for datagram in datagrams(lines) {
            match &mut socket {
                Socket::Udp(socket, server) => _ = socket.send_to(datagram.as_bytes(), *server).await?,
                Socket::Unix(socket) => _ = socket.send(datagram.as_bytes()).await?,
                Socket::Tcp(stream) => stream.write_all(datagram.as_bytes()).await?,
            }
        }
        self.connection = Some((socket, address, opened));
        Ok(())
    }
}

impl Socket {
    async fn open(protocol: Protocol, address: &str) -> io::Result<Self> {
        if let Some(path) = address.strip_prefix("unix://") {
            let socket = UnixDatagram::unbound()?;
            socket.connect(path)?;
            return Ok(Self::Unix(socket));
        }
        // As in Go, an address without a host refers to this machine.
        let host = if address.starts_with(':') { "127.0.0.1" } else { "" };
        let address = format!("{host}{address}");
        if protocol == Protocol::Statsite {
            return lictor_net::connect(address, lictor_net::Keepalive::DIALED)
                .await
                .map(Self::Tcp);
        }
        // Prefer IPv4, because UDP does not reveal that a server on `localhost` is not listening on `::1`.
        let server = tokio::net::lookup_host(address)
            .await?
            .min_by_key(SocketAddr::is_ipv6);
        let server = server.ok_or_else(|| io::Error::other("the host name has no address"))?;
        let local = if server.is_ipv6() { "[::]:0" } else { "0.0.0.0:0" };
        Ok(Self::Udp(UdpSocket::bind(local).await?, server))
    }
}

/// Splits `lines` between lines into chunks of at most [`DATAGRAM_MAX_BYTES`].
fn datagrams(mut lines: &str) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        let mut ends = lines.match_indices('\n').map(|(at, _)| at + 1);
        let first = ends.next()?;
        let end = ends.take_while(|end| *end <= DATAGRAM_MAX_BYTES).last();
        let datagram;
        (datagram, lines) = lines.split_at(end.unwrap_or(first));
        Some(datagram)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn datagrams_hold_whole_lines() {
        let lines = [700, 700, 1, 2000, 5]
            .map(|len| format!("{}\n", "x".repeat(len - 1)))
            .concat();

        let lens: Vec<_> = datagrams(&lines).map(str::len).collect();

        assert_eq!(lens, [1400, 1, 2000, 5]);
    }

    #[tokio::test]
    async fn server_that_does_not_read_causes_a_timeout() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        let _server = UnixDatagram::bind(&path).unwrap();
        let mut batch = MetricsEncoder::default();
        batch.gauges("size", "", "n", std::iter::repeat_n(("x", 1), 200_000));
        let settings = TelemetrySettings {
            dogstatsd_address: Some(format!("unix://{}", path.display())),
            ..TelemetrySettings::default()
        };
        let mut sink = Sink::new(Protocol::DogStatsd);
        tokio::time::pause();

        sink.send(&batch, &settings).await;

        assert!(sink.connection.is_none() && sink.warned_at.is_some());
    }
}
