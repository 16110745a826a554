//! Executes health checks. Each run is a short-lived task; no connection or state is kept between runs.

mod grpc;
mod h2ping;
mod http;
mod script;
mod tls;

use std::future::Future;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use lictor_peer::CheckTls;
use tokio::net::{TcpStream, UdpSocket};

use crate::service_definition::{CheckDefinition, CheckKind, CheckTarget, Health};

/// The result of one check run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CheckResult {
    pub(crate) health: Health,
    pub(crate) output: String,
}

impl CheckResult {
    pub(crate) fn new(health: Health, output: impl Into<String>) -> Self {
        Self {
            health,
            output: output.into(),
        }
    }
}

/// Runs a check once, within its timeout. The output is limited to `output_max_bytes`, or to the check's own
/// limit if that is lower. Dropping the future cancels the run. `agent_tls` is set with
/// `enable_agent_tls_for_checks`.
pub(crate) async fn run(
    definition: &CheckDefinition,
    output_max_bytes: usize,
    agent_tls: Option<&CheckTls>,
) -> CheckResult {
    let timeout = definition.run_timeout();
    let max_bytes = definition.output_max_bytes(output_max_bytes);
    match &definition.kind {
        CheckKind::Http(request) => {
            let cause = "context deadline exceeded (Client.Timeout exceeded while awaiting headers)";
            let timeout_message = || lictor_outbound::FetchError::new(request, cause).to_string();
            with_timeout(
                timeout,
                http::check(request, max_bytes, agent_tls),
                timeout_message,
            )
            .await
        }
        CheckKind::Tcp(target) => {
            let timeout_message = || format!("dial tcp {}: i/o timeout", target.address);
            with_timeout(timeout, tcp(target, agent_tls), timeout_message).await
        }
        CheckKind::Udp(address) => udp(address, timeout).await,
        CheckKind::Grpc(target) => {
            with_timeout(
                timeout,
                Box::pin(grpc::check(target, agent_tls)),
                grpc::timeout_message,
            )
            .await
        }
        CheckKind::H2ping(target) => {
            let timeout_message = || "HTTP2 ping failed: context deadline exceeded".to_owned();
            with_timeout(
                timeout,
                Box::pin(h2ping::ping(target, agent_tls)),
                timeout_message,
            )
            .await
        }
        CheckKind::Script(args) => script::run(args, timeout, max_bytes).await,
        CheckKind::Ttl(_) | CheckKind::Fixed | CheckKind::Alias(_) => CheckResult::new(
            Health::Critical,
            "TTL, alias and maintenance checks cannot be executed: they have no endpoint to probe or \
             script to run",
        ),
    }
}

async fn with_timeout(
    timeout: Duration,
    run: impl Future<Output = CheckResult>,
    timeout_message: impl FnOnce() -> String,
) -> CheckResult {
    match tokio::time::timeout(timeout, run).await {
        Ok(result) => result,
        Err(_) => CheckResult::new(Health::Critical, timeout_message()),
    }
}

async fn tcp(target: &CheckTarget, agent_tls: Option<&CheckTls>) -> CheckResult {
    let address = &target.address;
    let connect = async {
        let stream = dial(address).await?;
        if !target.use_tls {
            return Ok("TCP");
        }
        tls::connect(stream, address, target, agent_tls, tls::Protocol::Unspecified).await?;
        Ok::<_, String>("TCP+TLS")
    };
    match connect.await {
        Ok(kind) => CheckResult::new(Health::Passing, format!("{kind} connect {address}: Success")),
        Err(reason) => CheckResult::new(Health::Critical, reason),
    }
}

/// Sends an empty datagram. A reply or a timeout counts as passing; only a socket error, such as a refused
/// connection, is critical.
async fn udp(address: &str, timeout: Duration) -> CheckResult {
    let probe = async {
        let target = tokio::net::lookup_host(address).await?.next();
        let target = target.ok_or(std::io::ErrorKind::AddrNotAvailable)?;
        let local_ip: IpAddr = match target {
            SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        let socket = UdpSocket::bind((local_ip, 0)).await?;
        socket.connect(target).await?;
        socket.send(b"").await?;
        socket.recv(&mut [0; 1]).await.map(drop)
    };
    match tokio::time::timeout(timeout, probe).await {
        Ok(Err(error)) => {
            let reason = lictor_outbound::go_error_message(&error)
                .map_or_else(|| error.to_string(), |reason| format!("read: {reason}"));
            CheckResult::new(Health::Critical, format!("read udp {address}: {reason}"))
        }
        Ok(Ok(())) | Err(_) => CheckResult::new(Health::Passing, format!("UDP connect {address}: Success")),
    }
}

/// Opens a TCP connection to `HOST:PORT`.
///
/// # Errors
///
/// Returns a message in the format of Go's `net` package, as Consul reports it.
async fn dial(address: &str) -> Result<TcpStream, String> {
    lictor_net::connect(address, lictor_net::Keepalive::DIALED)
        .await
        .map_err(|error| lictor_outbound::dial_error(address, &error))
}

#[cfg(test)]
mod tests;
