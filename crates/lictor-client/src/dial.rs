//! Opens HTTP connections over TCP, TLS or a Unix socket, and sends requests over reusable connections.

use std::sync::Arc;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use lictor_net::{Connection, Keepalive};
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, InvalidMessage};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::connection_settings::Address;
use crate::error::TransportError;
use crate::request_body::RequestBody;
use crate::write_first::WriteFirst;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Sends a request over the `idle` connection, or over a new one if that is missing or closed. A request that
/// may have reached the server is never resent.
pub(crate) async fn send(
    idle: Option<SendRequest<RequestBody>>,
    mut request: Request<RequestBody>,
    connect: impl Future<Output = Result<SendRequest<RequestBody>, TransportError>>,
) -> Result<(Response<Incoming>, SendRequest<RequestBody>), TransportError> {
    if let Some(mut idle) = idle
        && idle.ready().await.is_ok()
    {
        match idle.try_send_request(request).await {
            Ok(response) => return Ok((response, idle)),
            // hyper returns the request only if none of it was written, so it is safe to resend.
            Err(mut error) => match error.take_message() {
                Some(unsent) => request = unsent,
                None => return Err(TransportError::Http(error.into_error())),
            },
        }
    }
    let mut connection = connect.await?;
    let response = connection.send_request(request).await;
    Ok((response.map_err(TransportError::Http)?, connection))
}

/// Connects to `address`, using TLS if `tls` is set. The server's certificate is verified against `name`, or
/// against the host if `name` is `None`.
pub(crate) async fn dial(
    address: &Address,
    tls: Option<&Arc<ClientConfig>>,
    name: Option<&str>,
) -> Result<SendRequest<RequestBody>, TransportError> {
    // The handshake future is large. Box it so that it does not enlarge every future that sends a request.
    let connecting = Box::pin(async {
        match address {
            Address::Unix(path) => {
                let stream = UnixStream::connect(path).await;
                let connect_error = |cause| TransportError::ConnectUnix {
                    path: path.clone(),
                    cause,
                };
                handshake(stream.map_err(connect_error)?).await
            }
            Address::Tcp { host, port, .. } => {
                let stream = connect_tcp(host, *port).await?;
                match tls {
                    None => handshake(stream).await,
                    Some(tls) => handshake(connect_tls(stream, tls, name.unwrap_or(host)).await?).await,
                }
            }
        }
    });
    with_connect_timeout(connecting).await
}

/// Connects to a server and returns its TLS certificate in DER form.
pub(crate) async fn certificate(
    (host, port): (&str, u16),
    tls: &Arc<ClientConfig>,
    name: Option<&str>,
) -> Result<Option<CertificateDer<'static>>, TransportError> {
    let connecting = Box::pin(async {
        let stream = connect_tls(connect_tcp(host, port).await?, tls, name.unwrap_or(host)).await?;
        let chain = stream.get_ref().1.peer_certificates();
        Ok(chain.and_then(<[_]>::first).cloned())
    });
    with_connect_timeout(connecting).await
}

async fn with_connect_timeout<T>(
    connecting: impl Future<Output = Result<T, TransportError>>,
) -> Result<T, TransportError> {
    tokio::time::timeout(CONNECT_TIMEOUT, connecting)
        .await
        .unwrap_or(Err(TransportError::ConnectTimeout))
}

async fn connect_tcp(host: &str, port: u16) -> Result<Connection, TransportError> {
    let connect_error = |cause| TransportError::ConnectTcp {
        host: host.to_owned(),
        port,
        cause,
    };
    let stream = lictor_net::connect((host, port), Keepalive::DIALED).await;
    stream
        .and_then(|stream| Connection::new(stream, Keepalive::DIALED))
        .map_err(connect_error)
}

async fn connect_tls(
    stream: Connection,
    tls: &Arc<ClientConfig>,
    name: &str,
) -> Result<TlsStream<Connection>, TransportError> {
    let name = ServerName::try_from(name.to_owned()).map_err(|cause| TransportError::InvalidServerName {
        name: name.to_owned(),
        cause,
    })?;
    let stream = TlsConnector::from(Arc::clone(tls)).connect(name, stream).await;
    stream.map_err(
        |error| match error.get_ref().and_then(|cause| cause.downcast_ref()) {
            Some(rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType)) => TransportError::NotTls,
            _ => TransportError::Tls(error),
        },
    )
}

async fn handshake<S>(stream: S) -> Result<SendRequest<RequestBody>, TransportError>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let (sender, connection) = http1::handshake(TokioIo::new(WriteFirst::new(stream)))
        .await
        .map_err(TransportError::Http)?;
    // Drive the connection in the background and discard its result, because a connection error also fails
    // the pending request.
    tokio::spawn(connection);
    Ok(sender)
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    const REJECTION: &[u8] =
        b"HTTP/1.1 429 Too Many Requests\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";

    #[tokio::test]
    async fn rejection_that_precedes_the_request_is_its_response() {
        let (client, mut server) = tokio::io::duplex(1024);
        server.write_all(REJECTION).await.unwrap();

        let sent = send(None, Request::new(RequestBody::default()), handshake(client)).await;

        assert_eq!(sent.unwrap().0.status(), 429);
    }

    #[tokio::test]
    async fn plain_response_to_a_tls_handshake_is_explained() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = connect_tcp("127.0.0.1", listener.local_addr().unwrap().port())
            .await
            .unwrap();
        let (mut server, _) = listener.accept().await.unwrap();
        server.write_all(REJECTION).await.unwrap();
        let config = ClientConfig::builder().with_root_certificates(rustls::RootCertStore::empty());

        let connected = connect_tls(client, &Arc::new(config.with_no_client_auth()), "localhost").await;

        let error = connected.unwrap_err().to_string();
        assert!(error.ends_with("is at a connection limit"), "{error}");
    }
}
