//! Trims a response to the size that its client accepts, and encodes it.
//!
//! Records are written one by one instead of through hickory's `Message`, which sets TC whenever it drops a record,
//! and stops compressing after 120 names.

use hickory_proto::ProtoError;
use hickory_proto::op::{Edns, Header, HeaderCounts, Metadata, ResponseCode};
use hickory_proto::rr::rdata::opt::{ClientSubnet, EdnsOption};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::{BinEncodable as _, BinEncoder, NameEncoding};

use crate::request::Request;
use crate::settings::Settings;

/// Offset of the question's name in a message.
const QUESTION_OFFSET: usize = 12;
/// The two bits that mark a compression pointer. The other fourteen hold an offset.
const POINTER_BITS: u16 = 0xc000;

/// The content of a response, before trimming.
#[derive(Debug, Default)]
pub(crate) struct Response {
    pub(crate) code: ResponseCode,
    pub(crate) is_authoritative: bool,
    /// Whether the answers depend on the client's address, so that resolvers must cache them per subnet.
    pub(crate) is_client_specific: bool,
    pub(crate) answers: Vec<Record>,
    pub(crate) authorities: Vec<Record>,
    pub(crate) additionals: Vec<Additional>,
}

/// A record of the additional section.
#[derive(Debug)]
pub(crate) struct Additional {
    pub(crate) record: Record,
    /// The position of the answer whose target this record resolves. The two are dropped together.
    pub(crate) answer: Option<usize>,
}

/// The records that accompany the answers, from most to fewest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Extras {
    All,
    WithoutTxt,
    None,
}

impl Response {
    /// Returns a response without records.
    pub(crate) fn with_code(code: ResponseCode) -> Self {
        Self {
            code,
            ..Self::default()
        }
    }

    /// Encodes as much as fits. Additional TXT records are dropped first, then answers with their addresses.
    pub(crate) fn encode(&self, request: &Request, settings: &Settings) -> Option<Vec<u8>> {
        let attempt = |answers, extras| self.encode_part(request, settings, answers, extras).ok();
        let allowed = self.answers.len().min(request.answers_max(settings));
        if allowed == self.answers.len()
            && let Some(packet) = attempt(allowed, Extras::All)
        {
            return Some(packet);
        }
        if let Some(packet) = attempt(allowed, Extras::WithoutTxt) {
            return Some(packet);
        }
        let (mut fitting, mut too_many, mut packet) = (0, allowed, None);
        while too_many - fitting > 1 {
            let middle = fitting.midpoint(too_many);
            match attempt(middle, Extras::WithoutTxt) {
                Some(encoded) => (fitting, packet) = (middle, Some(encoded)),
                None => too_many = middle,
            }
        }
        packet
            .or_else(|| attempt(allowed.min(1), Extras::None))
            .or_else(|| attempt(0, Extras::None))
    }

    /// Encodes the response with its first `count` answers. Fails if the result is too large.
    fn encode_part(
        &self,
        request: &Request,
        settings: &Settings,
        count: usize,
        extras: Extras,
    ) -> Result<Vec<u8>, ProtoError> {
        let answers = &self.answers[..count];
        let authorities = if extras == Extras::None {
            &[]
        } else {
            &*self.authorities
        };
        let additionals = self.additionals.iter().filter(|additional| match extras {
            _ if additional.answer.is_some_and(|answer| answer >= count) => false,
            Extras::All => true,
            Extras::WithoutTxt => additional.record.record_type() != RecordType::TXT,
            Extras::None => false,
        });
        let edns = self.edns(request);
        let len = |len: usize| u16::try_from(len).unwrap_or(u16::MAX);
        let header = Header {
            metadata: self.metadata(request, settings, count),
            counts: HeaderCounts {
                queries: 1,
                answers: len(count),
                authorities: len(authorities.len()),
                additionals: len(additionals.clone().count() + usize::from(edns.is_some())),
            },
        };

        let mut packet = Vec::new();
        let mut encoder = BinEncoder::new(&mut packet);
        encoder.set_max_size(request.response_max_bytes());
        if settings.disable_compression {
            encoder.set_name_encoding(NameEncoding::Uncompressed);
        }
        header.emit(&mut encoder)?;
        request.question.emit(&mut encoder)?;
        let question = (&request.question.name, QUESTION_OFFSET);
        let mut srv_targets = Vec::new();
        for record in answers.iter().chain(authorities) {
            emit_record(&mut encoder, record, question)?;
            if let RData::SRV(srv) = &record.data {
                // The target ends the record and is never compressed (RFC 2782).
                let len_bytes = 1 + srv.target.iter().map(|label| 1 + label.len()).sum::<usize>();
                srv_targets.push((&srv.target, encoder.offset() - len_bytes));
            }
        }
        for additional in additionals {
            let target = additional.answer.and_then(|answer| srv_targets.get(answer));
            emit_record(
                &mut encoder,
                &additional.record,
                target.copied().unwrap_or(question),
            )?;
        }
        if let Some(edns) = edns {
            edns.emit(&mut encoder)?;
        }
        Ok(packet)
    }

    fn metadata(&self, request: &Request, settings: &Settings, answers: usize) -> Metadata {
        let mut metadata = Metadata::response_from_request(&request.metadata);
        metadata.response_code = self.code;
        metadata.authoritative = self.is_authoritative;
        metadata.recursion_available = !settings.recursors.is_empty();
        // Without TC, a response that lost all of its answers would claim that the name has none.
        metadata.truncation = answers < self.answers.len() && (settings.enable_truncate || answers == 0);
        metadata
    }

    /// Returns the OPT record, which echoes the query's payload size and client subnet.
    fn edns(&self, request: &Request) -> Option<Edns> {
        let payload_bytes = request.edns.as_ref()?.max_payload();
        let mut edns = Edns::new();
        edns.set_max_payload(payload_bytes)
            .set_rcode_high(self.code.high());
        if let Some(subnet) = request.subnet() {
            let scope = if self.is_client_specific {
                subnet.source_prefix()
            } else {
                0
            };
            let echo = ClientSubnet::new(subnet.addr(), subnet.source_prefix(), scope);
            edns.options_mut().insert(EdnsOption::Subnet(echo));
        }
        Some(edns)
    }
}

/// Writes a record. If its owner is `name`, which the message has at `offset`, the owner is written as a pointer.
fn emit_record(
    encoder: &mut BinEncoder<'_>,
    record: &Record,
    (name, offset): (&Name, usize),
) -> Result<(), ProtoError> {
    let can_point =
        matches!(encoder.name_encoding(), NameEncoding::Compressed) && name.iter().eq(record.name.iter());
    match u16::try_from(offset) {
        Ok(offset) if can_point && offset & POINTER_BITS == 0 => encoder.emit_u16(POINTER_BITS | offset)?,
        _ => return record.emit(encoder),
    }
    record.record_type().emit(encoder)?;
    record.dns_class.emit(encoder)?;
    encoder.emit_u32(record.ttl)?;
    let len_field = encoder.place::<u16>()?;
    record.data.emit(encoder)?;
    let len_bytes = u16::try_from(encoder.len_since_place(&len_field)).unwrap_or(u16::MAX);
    len_field.replace(encoder, len_bytes)
}
