//! Trims a response to the size that its client accepts, and encodes it.
//!
//! Records are written one by one instead of through hickory's `Message`, which sets TC whenever it drops a record,
//! and stops compressing after 120 names.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use hickory_proto::ProtoError;
use hickory_proto::op::{Edns, Header, HeaderCounts, Metadata, ResponseCode};
use hickory_proto::rr::rdata::opt::{ClientSubnet, EdnsOption};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::{BinEncodable as _, BinEncoder, NameEncoding};

use crate::request::{Request, Transport};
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
    /// No TXT records, and only the addresses of this many answers.
    Addresses(usize),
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

    /// Encodes as much as fits. Additional TXT records are dropped first. Over UDP, answers are then dropped with their
    /// addresses. Over TCP, the addresses go first, because the client cannot ask again for the other answers.
    pub(crate) fn encode(&self, request: &Request, settings: &Settings) -> Option<Vec<u8>> {
        let attempt = |answers, extras| self.encode_part(request, settings, answers, extras).ok();
        let allowed = self.answers.len().min(request.answers_max(settings));
        if allowed == self.answers.len()
            && let Some(packet) = attempt(allowed, Extras::All)
        {
            return Some(packet);
        }
        let trimmed = match request.client.transport {
            Transport::Udp => largest(allowed, |count| attempt(count, Extras::Addresses(count))),
            Transport::Tcp => largest(allowed, |count| attempt(allowed, Extras::Addresses(count)))
                .or_else(|| largest(allowed, |count| attempt(count, Extras::None))),
        };
        trimmed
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
            Extras::Addresses(count) => {
                additional.record.record_type() != RecordType::TXT
                    && additional.answer.is_none_or(|answer| answer < count)
            }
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
        let mut names = WrittenNames::default();
        names.add(&request.question.name, QUESTION_OFFSET);
        for record in answers.iter().chain(authorities) {
            emit_record(&mut encoder, record, &names)?;
            if let RData::SRV(srv) = &record.data {
                // The target ends the record and is never compressed (RFC 2782).
                let len_bytes = 1 + srv.target.iter().map(|label| 1 + label.len()).sum::<usize>();
                names.add(&srv.target, encoder.offset() - len_bytes);
            }
        }
        for additional in additionals {
            emit_record(&mut encoder, &additional.record, &names)?;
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
        let is_truncated = answers < self.answers.len() && (settings.enable_truncate || answers == 0);
        // Resolvers take TC over TCP for an error.
        metadata.truncation = is_truncated && request.client.transport == Transport::Udp;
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

/// Returns the result of `attempt` for the highest count up to `max` at which it succeeds. A count of 0 is tried only if
/// `max` is 0.
fn largest(max: usize, attempt: impl Fn(usize) -> Option<Vec<u8>>) -> Option<Vec<u8>> {
    if let Some(packet) = attempt(max) {
        return Some(packet);
    }
    let (mut fitting, mut too_many, mut packet) = (0, max, None);
    while too_many - fitting > 1 {
        let middle = fitting.midpoint(too_many);
        match attempt(middle) {
            Some(encoded) => (fitting, packet) = (middle, Some(encoded)),
            None => too_many = middle,
        }
    }
    packet
}

/// The names in a message to which a compression pointer can lead.
#[derive(Default)]
struct WrittenNames<'a> {
    /// The question's name, which owns most records.
    question: Option<(&'a Name, u16)>,
    /// The pointers to the SRV targets and their suffixes, by their labels.
    suffixes: HashMap<Vec<&'a [u8]>, u16>,
}

impl<'a> WrittenNames<'a> {
    /// Adds a name that the message has at `offset`, uncompressed. The first must be the question's.
    fn add(&mut self, name: &'a Name, mut offset: usize) {
        let pointer = |offset: usize| {
            u16::try_from(offset)
                .ok()
                .filter(|offset| offset & POINTER_BITS == 0)
        };
        if self.question.is_none() {
            self.question = pointer(offset).map(|offset| (name, POINTER_BITS | offset));
            return;
        }
        for (skipped, label) in name.iter().enumerate() {
            let Some(start) = pointer(offset) else { return };
            match self.suffixes.entry(name.iter().skip(skipped).collect()) {
                Entry::Occupied(_) => return,
                Entry::Vacant(slot) => slot.insert(POINTER_BITS | start),
            };
            offset += 1 + label.len();
        }
    }

    /// Returns the number of labels of `name` before its longest written suffix, and the pointer to that suffix.
    fn find(&self, name: &'a Name) -> Option<(usize, u16)> {
        match self.question {
            Some((question, pointer)) if question.iter().eq(name.iter()) => Some((0, pointer)),
            _ => {
                let labels: Vec<_> = name.iter().collect();
                (0..labels.len()).find_map(|at| Some((at, *self.suffixes.get(&labels[at..])?)))
            }
        }
    }
}

/// Writes a record, with a pointer in place of as much of its owner as `names` has.
fn emit_record<'a>(
    encoder: &mut BinEncoder<'_>,
    record: &'a Record,
    names: &WrittenNames<'a>,
) -> Result<(), ProtoError> {
    let is_compressed = matches!(encoder.name_encoding(), NameEncoding::Compressed);
    let Some((labels, pointer)) = names.find(&record.name).filter(|_| is_compressed) else {
        return record.emit(encoder);
    };
    for label in record.name.iter().take(labels) {
        encoder.emit_character_data(label)?;
    }
    encoder.emit_u16(pointer)?;
    record.record_type().emit(encoder)?;
    record.dns_class.emit(encoder)?;
    encoder.emit_u32(record.ttl)?;
    let len_field = encoder.place::<u16>()?;
    record.data.emit(encoder)?;
    let len_bytes = u16::try_from(encoder.len_since_place(&len_field)).unwrap_or(u16::MAX);
    len_field.replace(encoder, len_bytes)
}
