//! Connections over TCP, TLS or a Unix socket, and requests over one that is kept.

use std::sync::Arc;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::{CertificateDer, ServerName};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::endpoint::Address;
use super::os_error;
use super::transfer::Sent;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Sends over the kept connection, or over another one when that is closed. What may have been on its way is never sent
/// again.
///
/// # Errors
/// Why there is no answer, as text.
pub(super) async fn send(
    kept: Option<SendRequest<Sent>>,
    mut request: Request<Sent>,
    connect: impl Future<Output = Result<SendRequest<Sent>, String>>,
) -> Result<(Response<Incoming>, SendRequest<Sent>), String> {
    if let Some(mut kept) = kept
        && kept.ready().await.is_ok()
    {
        match kept.try_send_request(request).await {
            Ok(response) => return Ok((response, kept)),
            // It comes back if nothing of it was written.
            Err(mut error) => match error.take_message() {
                Some(unsent) => request = unsent,
                None => return Err(error.into_error().to_string()),
            },
        }
    }
    let mut connection = connect.await?;
    let response = connection.send_request(request).await;
    Ok((response.map_err(|error| error.to_string())?, connection))
}

/// Connects, with TLS if that is given. `name` is what the server's certificate must say; the host if nothing is.
///
/// # Errors
/// Why it cannot, as text.
pub(super) async fn dial(
    address: &Address,
    tls: Option<&Arc<ClientConfig>>,
    name: Option<&str>,
) -> Result<SendRequest<Sent>, String> {
    // A handshake is large, and would be part of every future that sends something.
    let connecting = Box::pin(async {
        match address {
            Address::Unix(path) => {
                let stream = UnixStream::connect(path).await;
                let refused = |error| format!("dial unix {}: connect: {}", path.display(), os_error(&error));
                handshake(stream.map_err(refused)?).await
            }
            Address::Tcp { host, port, .. } => {
                let stream = reach(host, *port).await?;
                match tls {
                    None => handshake(stream).await,
                    Some(tls) => handshake(secure(stream, tls, name.unwrap_or(host)).await?).await,
                }
            }
        }
    });
    in_time(connecting).await
}

/// The certificate (DER) that a server shows.
///
/// # Errors
/// Why there is none, as text.
pub(super) async fn certificate(
    (host, port): (&str, u16),
    tls: &Arc<ClientConfig>,
    name: Option<&str>,
) -> Result<Option<CertificateDer<'static>>, String> {
    let connecting = Box::pin(async {
        let stream = secure(reach(host, port).await?, tls, name.unwrap_or(host)).await?;
        let shown = stream.get_ref().1.peer_certificates();
        Ok(shown.and_then(<[_]>::first).cloned())
    });
    in_time(connecting).await
}

async fn in_time<T>(connecting: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    tokio::time::timeout(CONNECT_TIMEOUT, connecting)
        .await
        .unwrap_or_else(|_| Err("connect: connection timed out".to_owned()))
}

async fn reach(host: &str, port: u16) -> Result<TcpStream, String> {
    let refused = |error| format!("dial tcp {host}:{port}: connect: {}", os_error(&error));
    let stream = TcpStream::connect((host, port)).await.map_err(refused)?;
    stream.set_nodelay(true).map_err(refused)?;
    Ok(stream)
}

async fn secure(
    stream: TcpStream,
    tls: &Arc<ClientConfig>,
    name: &str,
) -> Result<TlsStream<TcpStream>, String> {
    let name = ServerName::try_from(name.to_owned())
        .map_err(|error| format!("invalid TLS server name {name:?}: {error}"))?;
    let stream = TlsConnector::from(Arc::clone(tls)).connect(name, stream).await;
    stream.map_err(|error| format!("tls: {error}"))
}

async fn handshake<S>(stream: S) -> Result<SendRequest<Sent>, String>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let (sender, connection) = http1::handshake(TokioIo::new(stream))
        .await
        .map_err(|error| error.to_string())?;
    // Its errors come out of the request that meets them.
    tokio::spawn(connection);
    Ok(sender)
}
