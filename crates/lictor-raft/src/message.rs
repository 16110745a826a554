//! Encodes Raft messages between members and validates inbound ones.

use lictor_proto::RaftId;
use prost_011::Message as _;
use raft::eraftpb::{Message, MessageType};

use crate::membership::is_valid_conf_state;

/// An encoded Raft message. The payload uses the encoding of raft-rs and is opaque outside this crate.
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
            bytes: message.encode_to_vec(),
        }
    }
}

/// Decodes and validates a peer's message. Returns the reason if it would make raft-rs panic or is not
/// allowed from a peer.
pub(crate) fn decode(message: &PeerMessage, local_id: RaftId) -> Result<Message, &'static str> {
    let decoded = Message::decode(message.bytes.as_slice()).map_err(|_| "malformed protobuf encoding")?;
    if decoded.from != message.from.0 || decoded.from == 0 || decoded.from == local_id.0 {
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
        _ => Ok(decoded),
    }
}

fn is_valid_snapshot(message: &Message) -> bool {
    let metadata = message.get_snapshot().get_metadata();
    metadata.index > 0
        && (1..=message.term).contains(&metadata.term)
        && is_valid_conf_state(metadata.get_conf_state())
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
        let bytes = PeerMessage {
            from: RaftId(1),
            to: RaftId(2),
            urgent: false,
            bytes: vec![0xff; 9],
        };
        assert_eq!(
            decode(&bytes, RaftId(2)).map(|_| ()),
            Err("malformed protobuf encoding")
        );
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
