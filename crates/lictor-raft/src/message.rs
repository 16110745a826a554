//! Encodes Raft messages between members and validates inbound ones.
//!
//! | part of a frame | contents |
//! |---|---|
//! | length (varint) | the size of the attachment in bytes; 0 if there is none |
//! | attachment | the log positions that members have acknowledged (see `core::log_reversion`), or the disk status |
//! | the rest | a message in the encoding of raft-rs; empty if the frame carries only the attachment |

use lictor_proto::RaftId;
use prost_011::Message as _;
use prost_011::encoding::{decode_varint, encode_varint, encoded_len_varint};
use raft::eraftpb::{EntryType, Message, MessageType};

use crate::membership::is_valid_conf_state;

/// An encoded Raft message. The payload is opaque outside this crate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerMessage {
    /// The sender's Raft ID.
    pub from: RaftId,
    /// The recipient's Raft ID.
    pub to: RaftId,
    /// Whether this is a small, latency-sensitive message, such as a heartbeat or vote, that must not queue
    /// behind appends.
    pub urgent: bool,
    /// The encoded message.
    pub bytes: Vec<u8>,
}

impl PeerMessage {
    pub(crate) fn from_raft(message: &Message) -> Self {
        Self::with_attachment(message, &[])
    }

    /// Encodes a frame that carries no Raft message.
    pub(crate) fn from_attachment(from: RaftId, to: RaftId, attachment: &[u8]) -> Self {
        Self {
            from,
            to,
            urgent: true,
            bytes: start_frame(attachment, 0),
        }
    }

    pub(crate) fn with_attachment(message: &Message, attachment: &[u8]) -> Self {
        let mut bytes = start_frame(attachment, message.encoded_len());
        message.encode_raw(&mut bytes);
        let urgent = matches!(
            message.get_msg_type(),
            MessageType::MsgHeartbeat
                | MessageType::MsgHeartbeatResponse
                | MessageType::MsgRequestVote
                | MessageType::MsgRequestVoteResponse
                | MessageType::MsgRequestPreVote
                | MessageType::MsgRequestPreVoteResponse
                | MessageType::MsgTimeoutNow
        );
        Self {
            from: RaftId(message.from),
            to: RaftId(message.to),
            urgent,
            bytes,
        }
    }
}

/// Encodes the attachment of a frame, and reserves `message_bytes` for the Raft message.
fn start_frame(attachment: &[u8], message_bytes: usize) -> Vec<u8> {
    let len = attachment.len() as u64;
    let mut bytes = Vec::with_capacity(encoded_len_varint(len) + attachment.len() + message_bytes);
    encode_varint(len, &mut bytes);
    bytes.extend_from_slice(attachment);
    bytes
}

/// Decodes and validates a peer's frame, and returns its Raft message and its attachment. Returns the reason if
/// the message would make raft-rs panic or is not allowed from a peer.
pub(crate) fn decode(
    message: &PeerMessage,
    local_id: RaftId,
) -> Result<(Option<Message>, &[u8]), &'static str> {
    let mut bytes = message.bytes.as_slice();
    let len = decode_varint(&mut bytes)
        .ok()
        .and_then(|len| usize::try_from(len).ok());
    let (attachment, rest) = len
        .and_then(|len| bytes.split_at_checked(len))
        .ok_or("malformed Raft frame")?;
    let decoded = (!rest.is_empty()).then(|| decode_raft(message.from, rest, local_id));
    Ok((decoded.transpose()?, attachment))
}

fn decode_raft(from: RaftId, bytes: &[u8], local_id: RaftId) -> Result<Message, &'static str> {
    let decoded = Message::decode(bytes).map_err(|_| "malformed protobuf encoding")?;
    if decoded.from != from.0 || decoded.from == 0 || decoded.from == local_id.0 {
        return Err("the Raft message's sender ID is invalid or does not match the connection");
    }
    if decoded.to != local_id.0 {
        return Err("the message is addressed to another Raft ID");
    }
    if MessageType::from_i32(decoded.msg_type).is_none() {
        return Err("unknown Raft message type");
    }
    match decoded.get_msg_type() {
        // Reject the proposal forwarding of raft-rs. Lictor forwards writes to the leader by RPC, which can
        // report their outcome.
        MessageType::MsgPropose => Err("MsgPropose is not accepted from peers"),
        MessageType::MsgHup
        | MessageType::MsgBeat
        | MessageType::MsgUnreachable
        | MessageType::MsgSnapStatus
        | MessageType::MsgCheckQuorum => Err("the message type is for local use only"),
        MessageType::MsgReadIndex | MessageType::MsgReadIndexResp if decoded.entries.len() != 1 => {
            Err("the ReadIndex message does not have exactly one context entry")
        }
        MessageType::MsgReadIndex | MessageType::MsgTransferLeader => Ok(decoded),
        _ if decoded.term == 0 => Err("the Raft message has no term"),
        MessageType::MsgSnapshot if !is_valid_snapshot(&decoded) => {
            Err("the snapshot has an invalid position or membership")
        }
        MessageType::MsgAppend if !is_contiguous(&decoded) => Err("the appended entries are out of order"),
        MessageType::MsgAppend if !has_known_entry_types(&decoded) => {
            Err("an appended entry has an unsupported type")
        }
        _ => Ok(decoded),
    }
}

fn is_valid_snapshot(message: &Message) -> bool {
    let metadata = message.get_snapshot().get_metadata();
    metadata.index > 0
        && (1..=message.term).contains(&metadata.term)
        && is_valid_conf_state(metadata.get_conf_state())
}

fn has_known_entry_types(message: &Message) -> bool {
    let known = [EntryType::EntryNormal, EntryType::EntryConfChangeV2].map(i32::from);
    message
        .entries
        .iter()
        .all(|entry| known.contains(&entry.entry_type))
}

fn is_contiguous(message: &Message) -> bool {
    let mut index = message.index;
    let mut term = message.log_term;
    message.entries.iter().all(|entry| {
        let follows = index.checked_add(1) == Some(entry.index) && term <= entry.term;
        (index, term) = (entry.index, entry.term);
        follows && entry.term <= message.term
    })
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::Entry;

    use super::*;

    fn message(kind: MessageType) -> Message {
        let mut message = Message {
            from: 1,
            to: 2,
            term: 3,
            ..Message::default()
        };
        message.set_msg_type(kind);
        message
    }

    fn validate(message: &Message) -> Result<(), &'static str> {
        decode(&PeerMessage::from_raft(message), RaftId(2)).map(|_| ())
    }

    #[test]
    fn messages_that_would_panic_raft_rs_are_rejected() {
        let mut gap = message(MessageType::MsgAppend);
        gap.index = 4;
        gap.entries = vec![Entry {
            index: 6,
            term: 3,
            ..Entry::default()
        }];

        assert_eq!(validate(&gap), Err("the appended entries are out of order"));
        assert_eq!(
            validate(&message(MessageType::MsgReadIndex)),
            Err("the ReadIndex message does not have exactly one context entry")
        );
        assert_eq!(
            validate(&message(MessageType::MsgPropose)),
            Err("MsgPropose is not accepted from peers")
        );
        assert_eq!(
            validate(&message(MessageType::MsgHup)),
            Err("the message type is for local use only")
        );
    }

    #[test]
    fn malformed_frames_are_rejected() {
        for (bytes, reason) in [
            (&[][..], "malformed Raft frame"),
            (&[0xff; 9], "malformed Raft frame"),
            (&[2, 0], "malformed Raft frame"),
            (&[0, 0xff], "malformed protobuf encoding"),
        ] {
            let frame = PeerMessage {
                from: RaftId(1),
                to: RaftId(2),
                urgent: false,
                bytes: bytes.to_vec(),
            };

            assert_eq!(decode(&frame, RaftId(2)), Err(reason));
        }
    }

    #[test]
    fn attachment_travels_with_or_without_a_message() {
        let (heartbeat, attachment) = (message(MessageType::MsgHeartbeat), &[7; 200][..]);

        let both = PeerMessage::with_attachment(&heartbeat, attachment);
        let alone = PeerMessage::from_attachment(RaftId(1), RaftId(2), attachment);

        assert_eq!(decode(&both, RaftId(2)), Ok((Some(heartbeat), attachment)));
        assert_eq!(decode(&alone, RaftId(2)), Ok((None, attachment)));
    }

    #[test]
    fn entry_of_an_unsupported_type_is_rejected() {
        for entry_type in [EntryType::EntryConfChange.into(), 9] {
            let mut append = message(MessageType::MsgAppend);
            append.entries = vec![Entry {
                index: 1,
                term: 3,
                entry_type,
                ..Entry::default()
            }];

            assert_eq!(
                validate(&append),
                Err("an appended entry has an unsupported type")
            );
        }
    }

    #[test]
    fn message_for_another_member_is_rejected() {
        let mut other = message(MessageType::MsgHeartbeat);
        other.to = 5;

        assert_eq!(
            validate(&other),
            Err("the message is addressed to another Raft ID")
        );
    }

    #[test]
    fn snapshot_with_invalid_metadata_is_rejected() {
        let snapshot = |voters: &[u64], learners: &[u64], index| {
            let mut snapshot = message(MessageType::MsgSnapshot);
            let metadata = snapshot.mut_snapshot().mut_metadata();
            (metadata.index, metadata.term) = (index, 3);
            let conf = metadata.mut_conf_state();
            (conf.voters, conf.learners) = (voters.into(), learners.into());
            snapshot
        };
        let rejected = Err("the snapshot has an invalid position or membership");

        assert_eq!(validate(&snapshot(&[1, 2], &[3], 7)), Ok(()));
        assert_eq!(validate(&snapshot(&[1, 2], &[3], 0)), rejected);
        assert_eq!(validate(&snapshot(&[], &[2], 7)), rejected);
        assert_eq!(validate(&snapshot(&[1, 2], &[2], 7)), rejected);
        assert_eq!(validate(&snapshot(&[1, 1], &[], 7)), rejected);
        assert_eq!(validate(&message(MessageType::MsgSnapshot)), rejected);
    }

    #[test]
    fn valid_append_is_accepted() {
        let mut append = message(MessageType::MsgAppend);
        append.index = 4;
        append.entries = (5..8)
            .map(|index| Entry {
                index,
                term: 3,
                ..Entry::default()
            })
            .collect();

        assert_eq!(validate(&append), Ok(()));
    }
}
