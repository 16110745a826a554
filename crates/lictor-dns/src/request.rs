//! Parses and validates a DNS query.

use std::net::IpAddr;

use hickory_proto::op::{Edns, Header, Message, MessageType, Metadata, OpCode, Query, ResponseCode};
use hickory_proto::rr::RecordType;
use hickory_proto::rr::rdata::opt::{ClientSubnet, EdnsCode, EdnsOption};
use hickory_proto::serialize::binary::{BinDecodable as _, BinDecoder};

use crate::settings::Settings;

/// Maximum size of a query. A real one has less than 1 KiB, even with padding.
pub(crate) const QUERY_MAX_BYTES: usize = 4096;
/// Maximum size of a UDP response without EDNS.
const PLAIN_UDP_MAX_BYTES: u16 = 512;
/// Maximum payload of a UDP datagram over IPv4.
const UDP_MAX_BYTES: u16 = 65_507;
/// Upper bound of `udp_answer_limit`, as in Consul.
const PLAIN_UDP_ANSWERS_MAX: usize = 8;
/// Maximum number of SRV records in a response, as in Consul.
const SRV_ANSWERS_MAX: usize = 1024;
/// Size of the smallest answer that a response repeats: an A record with a compressed name.
const ANSWER_MIN_BYTES: usize = 16;
/// Maximum number of records in a query, beside its question. It leaves room for OPT, TSIG and the SOA of an IXFR.
const QUERY_RECORDS_MAX: u32 = 4;

/// The protocol over which a query arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    /// The response must fit in the payload size that the query announces.
    Udp,
    /// The response may have up to 65,535 bytes.
    Tcp,
}

/// The sender of a query.
#[derive(Debug, Clone, Copy)]
pub struct Client {
    /// The source address of the query.
    pub address: IpAddr,
    /// The protocol of the query.
    pub transport: Transport,
}

/// A well-formed query with one question.
#[derive(Debug)]
pub(crate) struct Request {
    pub(crate) metadata: Metadata,
    pub(crate) question: Query,
    pub(crate) edns: Option<Edns>,
    pub(crate) client: Client,
}

impl Request {
    /// Parses a packet.
    ///
    /// # Errors
    ///
    /// Returns the response to send instead: FORMERR or NOTIMP. There is none for a packet without a complete
    /// header, or for a response, because two servers could otherwise respond to each other forever.
    pub(crate) fn parse(packet: &[u8], client: Client) -> Result<Self, Option<Vec<u8>>> {
        let Header { metadata, counts } = Header::read(&mut BinDecoder::new(packet)).map_err(|_| None)?;
        if metadata.message_type == MessageType::Response {
            return Err(None);
        }
        let reject = |code| {
            let mut response = Message::error_msg(metadata.id, metadata.op_code, code);
            response.metadata.recursion_desired = metadata.recursion_desired;
            response.to_vec().ok()
        };
        if metadata.op_code != OpCode::Query {
            return Err(reject(ResponseCode::NotImp));
        }
        let records = [counts.answers, counts.authorities, counts.additionals].map(u32::from);
        if counts.queries != 1 || records.iter().sum::<u32>() > QUERY_RECORDS_MAX {
            return Err(reject(ResponseCode::FormErr));
        }
        let mut message = Message::from_vec(packet).map_err(|_| reject(ResponseCode::FormErr))?;
        Ok(Self {
            metadata,
            question: message.queries.pop().ok_or(None)?,
            edns: message.edns,
            client,
        })
    }

    /// Returns the EDNS client subnet option.
    pub(crate) fn subnet(&self) -> Option<&ClientSubnet> {
        match self.edns.as_ref()?.option(EdnsCode::Subnet)? {
            EdnsOption::Subnet(subnet) => Some(subnet),
            _ => None,
        }
    }

    /// Returns the maximum size of the response.
    pub(crate) fn response_max_bytes(&self) -> u16 {
        match (self.client.transport, &self.edns) {
            (Transport::Tcp, _) => u16::MAX,
            (Transport::Udp, Some(edns)) => edns.max_payload().clamp(PLAIN_UDP_MAX_BYTES, UDP_MAX_BYTES),
            (Transport::Udp, None) => PLAIN_UDP_MAX_BYTES,
        }
    }

    /// Returns the maximum number of answers in the response. Fewer may fit.
    pub(crate) fn answers_max(&self, settings: &Settings) -> usize {
        match (self.response_max_bytes(), self.question.query_type) {
            (PLAIN_UDP_MAX_BYTES, _) => settings.udp_answer_limit.min(PLAIN_UDP_ANSWERS_MAX),
            (max_bytes, RecordType::SRV) => (usize::from(max_bytes) / ANSWER_MIN_BYTES).min(SRV_ANSWERS_MAX),
            (max_bytes, _) => usize::from(max_bytes) / ANSWER_MIN_BYTES,
        }
    }
}
