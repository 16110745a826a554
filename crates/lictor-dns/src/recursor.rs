//! Forwards queries for other domains to the configured recursors.
//!
//! Each attempt has its own socket and a random ID, so that a response is hard to forge. Responses are not cached.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use hickory_proto::op::{Edns, Header, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{Name, Record, RecordType};
use hickory_proto::serialize::binary::{BinDecodable as _, BinDecoder};
use lictor_telemetry::LogLimiter;
use rand::seq::SliceRandom as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UdpSocket;
use tokio::sync::Semaphore;

use crate::metrics::Refusals;
use crate::request::Transport;
use crate::settings::Settings;
use crate::tcp;

/// Maximum number of queries that wait for a recursor. Further ones fail. This also ends a forwarding loop.
const IN_FLIGHT_MAX: usize = 256;
/// The EDNS payload size of this agent's own queries. It avoids IP fragmentation on common links.
const OWN_PAYLOAD_BYTES: u16 = 1232;

/// The client for the recursors.
pub(crate) struct Recursors {
    in_flight: Semaphore,
    refused: Arc<Refusals>,
    failure_log: LogLimiter,
}

/// A query to forward.
#[derive(Clone, Copy)]
pub(crate) struct Forwarded<'a> {
    /// The encoded query.
    pub(crate) packet: &'a [u8],
    pub(crate) question: &'a Query,
    pub(crate) client: std::net::IpAddr,
    pub(crate) transport: Transport,
    pub(crate) response_max_bytes: u16,
}

impl Recursors {
    pub(crate) fn new(refused: Arc<Refusals>) -> Self {
        Self {
            refused,
            in_flight: Semaphore::new(IN_FLIGHT_MAX),
            failure_log: LogLimiter::new(1, Duration::from_secs(10)),
        }
    }

    /// Returns the first response that is NOERROR or NXDOMAIN, or `None` if no recursor gives one.
    pub(crate) async fn forward(&self, query: Forwarded<'_>, settings: &Settings) -> Option<Vec<u8>> {
        let Ok(_permit) = self.in_flight.try_acquire() else {
            self.refused
                .record(query.client, "queries that wait for a recursor");
            return None;
        };
        let mut recursors = settings.recursors.clone();
        if settings.shuffle_recursors {
            recursors.shuffle(&mut rand::rng());
        }
        for recursor in recursors {
            let response = tokio::time::timeout(settings.recursor_timeout, exchange(recursor, query)).await;
            match response.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
                Ok((ResponseCode::NoError | ResponseCode::NXDomain, response)) => return Some(response),
                Ok((code, _)) => tracing::debug!(%recursor, %code, "DNS recursor did not resolve the query"),
                Err(error) => {
                    if let Some(suppressed) = self.failure_log.try_acquire(Instant::now()) {
                        tracing::warn!(%recursor, %error, suppressed, "failed to forward DNS query to recursor");
                    }
                }
            }
        }
        None
    }

    /// Returns the answers for a name outside the cluster's domain, or none if it cannot be resolved.
    pub(crate) async fn resolve(
        &self,
        name: Name,
        record_type: RecordType,
        client: std::net::IpAddr,
        settings: &Settings,
    ) -> Vec<Record> {
        let question = Query::query(name, record_type);
        let mut message = Message::new(0, MessageType::Query, OpCode::Query);
        message.metadata.recursion_desired = true;
        message.add_query(question.clone());
        message
            .edns
            .insert(Edns::new())
            .set_max_payload(OWN_PAYLOAD_BYTES);
        let Ok(packet) = message.to_vec() else {
            return Vec::new();
        };
        let query = Forwarded {
            packet: &packet,
            question: &question,
            client,
            transport: Transport::Udp,
            response_max_bytes: OWN_PAYLOAD_BYTES,
        };
        let response = self.forward(query, settings).await.unwrap_or_default();
        Message::from_vec(&response).map_or_else(|_| Vec::new(), |response| response.answers)
    }
}

/// Sends a query to one recursor, and returns the response with the query's original ID.
async fn exchange(recursor: SocketAddr, query: Forwarded<'_>) -> io::Result<(ResponseCode, Vec<u8>)> {
    let id: u16 = rand::random();
    let packet = [&id.to_be_bytes(), &query.packet[2..]].concat();
    let mut response = Vec::new();
    let code = match query.transport {
        Transport::Udp => {
            let socket = match recursor {
                SocketAddr::V4(_) => UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?,
                SocketAddr::V6(_) => UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).await?,
            };
            socket.connect(recursor).await?;
            socket.send(&packet).await?;
            let max_bytes = usize::from(query.response_max_bytes);
            loop {
                response.resize(max_bytes + 1, 0);
                let len_bytes = socket.recv(&mut response).await?;
                response.truncate(len_bytes);
                match response_code(&response, id, query.question) {
                    Some(_) if len_bytes > max_bytes => {
                        return Err(io::Error::other("the response is too large"));
                    }
                    Some(code) => break code,
                    None => {}
                }
            }
        }
        Transport::Tcp => {
            let mut stream = lictor_net::connect(recursor, lictor_net::Keepalive::DIALED).await?;
            stream.write_all(&tcp::frame(&packet)).await?;
            response.resize(stream.read_u16().await?.into(), 0);
            stream.read_exact(&mut response).await?;
            let code = response_code(&response, id, query.question);
            code.ok_or_else(|| io::Error::other("the response does not match the query"))?
        }
    };
    response[..2].copy_from_slice(&query.packet[..2]);
    Ok((code, response))
}

/// Returns the code of `packet` if it is the response to the query with this ID and question.
fn response_code(packet: &[u8], id: u16, question: &Query) -> Option<ResponseCode> {
    let mut decoder = BinDecoder::new(packet);
    let Header { metadata, counts } = Header::read(&mut decoder).ok()?;
    let code = metadata.response_code;
    let has_question = match counts.queries {
        // Some servers omit the question from an error.
        0 => !matches!(code, ResponseCode::NoError | ResponseCode::NXDomain),
        _ => Query::read(&mut decoder).is_ok_and(|echoed| echoed == *question),
    };
    (metadata.id == id && metadata.message_type == MessageType::Response && has_question).then_some(code)
}
