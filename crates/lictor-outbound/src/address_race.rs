//! Sends a request to the first address of its host that accepts a connection.
//!
//! reqwest tries the addresses of one family in turn, so a silent address would use up a health check's whole timeout.
//! Here, each address gets a client of its own. A client that has connected pauses until it has won the race, so the
//! request is sent only once.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;

use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::{Client, RequestBuilder, Response, Url};
use tokio::sync::Notify;
use tower::util::MapFutureLayer;

use crate::error::OutboundError;
use crate::proxy;
use crate::request::client_builder;
use crate::tls::TlsOptions;

type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// The signals between one attempt's connector and the race.
#[derive(Default)]
struct Signals {
    connected: Notify,
    won: Notify,
}

/// Sends the request that `build` returns on a new connection to the host of `url`, or to its proxy.
pub(crate) async fn send(
    url: &Url,
    tls: TlsOptions<'_>,
    build: &(impl Fn(&Client) -> RequestBuilder + Sync),
) -> Result<Response, OutboundError> {
    // Build a client once and discard it, so that an unsupported scheme or invalid TLS settings are reported instead of
    // a DNS error.
    drop(client_builder(url, tls).await?);
    let failed = |error| OutboundError::from_request(error, url);
    let attempt = |address| async move {
        let signals = Arc::new(Signals::default());
        let client = (client_builder(url, tls).await?)
            .pool_max_idle_per_host(0)
            .dns_resolver(FixedResolver(address))
            .connector_layer(MapFutureLayer::new(pause_when_connected(Arc::clone(&signals))))
            .build()?;
        let mut response: BoxFuture<_> = Box::pin(build(&client).send());
        tokio::select! {
            // The connector pauses after it signals `connected`, so the request can complete here only by failing.
            result = &mut response => response = Box::pin(std::future::ready(Ok(result.map_err(failed)?))),
            () = signals.connected.notified() => {}
        }
        Ok::<_, OutboundError>((signals, response))
    };
    let dialed = proxy::for_url(url).unwrap_or(url);
    let host = dialed.host_str().unwrap_or_default().trim_matches(['[', ']']);
    let port = dialed.port_or_known_default().unwrap_or_default();
    let raced = async { lictor_net::race(tokio::net::lookup_host((host, port)).await?, attempt).await };
    let (signals, response) = raced
        .await
        .map_err(|error| OutboundError::from_dial(&error, url))??;
    signals.won.notify_one();
    response.await.map_err(failed)
}

/// Returns a wrapper for the futures of reqwest's connector. It signals `connected`, and withholds the connection from
/// reqwest until this attempt has won the race.
fn pause_when_connected<
    T: Send + 'static,
    E: Send + 'static,
    F: Future<Output = Result<T, E>> + Send + 'static,
>(
    signals: Arc<Signals>,
) -> impl FnMut(F) -> BoxFuture<Result<T, E>> + Clone + Send + Sync {
    move |connecting| {
        let signals = Arc::clone(&signals);
        Box::pin(async move {
            let connection = connecting.await?;
            signals.connected.notify_one();
            signals.won.notified().await;
            Ok(connection)
        })
    }
}

/// Resolves every name to one address.
struct FixedResolver(SocketAddr);

impl Resolve for FixedResolver {
    fn resolve(&self, _: Name) -> Resolving {
        let addresses: Addrs = Box::new(std::iter::once(self.0));
        Box::pin(std::future::ready(Ok(addresses)))
    }
}
