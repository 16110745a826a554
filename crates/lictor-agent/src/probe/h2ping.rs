//! H2PING checks: open an HTTP/2 connection and send one ping.

use h2::{Ping, client};
use lictor_peer::CheckTls;
use tokio::io::{AsyncRead, AsyncWrite};

use super::{CheckResult, tls};
use crate::service_definition::{CheckTarget, Health};

/// Runs the check once.
pub(super) async fn ping(target: &CheckTarget, agent_tls: Option<&CheckTls>) -> CheckResult {
    match connect_and_ping(target, agent_tls).await {
        Ok(()) => CheckResult::new(Health::Passing, "HTTP2 ping was successful"),
        Err(reason) => CheckResult::new(Health::Critical, reason),
    }
}

async fn connect_and_ping(target: &CheckTarget, agent_tls: Option<&CheckTls>) -> Result<(), String> {
    let address = &target.address;
    let dialing = |reason: String| format!("Failed to dial to {address}: {reason}");
    let stream = super::dial(address).await.map_err(dialing)?;
    let pinged = if target.use_tls {
        let stream = tls::connect(stream, address, target, agent_tls, tls::Protocol::Http2)
            .await
            .map_err(dialing)?;
        ping_over(stream).await
    } else {
        ping_over(stream).await
    };
    pinged.map_err(|error| format!("HTTP2 ping failed: {error}"))
}

async fn ping_over<S>(stream: S) -> Result<(), h2::Error>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let (sender, mut connection) = client::handshake(stream).await?;
    let mut pings = connection.ping_pong();
    let pong = async {
        match &mut pings {
            Some(pings) => pings.ping(Ping::opaque()).await.map(drop),
            None => Ok(()),
        }
    };
    let result = tokio::select! {
        pong = pong => pong,
        // If the connection ends before the pong arrives, the ping has failed.
        ended = &mut connection => ended.and(Err(h2::Reason::INTERNAL_ERROR.into())),
    };
    drop(sender);
    result
}
