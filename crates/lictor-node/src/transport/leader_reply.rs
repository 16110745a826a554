//! The envelope of every response to a request that needs the leader: either the RPC's response message, or a
//! [`Refusal`]. [`RefusalKind::NotLeader`] is the only way in which a server says that it is not the leader.

use bytes::Bytes;
use lictor_core::ProposeError;
use lictor_proto::v1::leader_reply::Result as Content;
use lictor_proto::v1::{LeaderReply, Refusal, RefusalKind};
use prost::Message;

/// Encodes the result of a request.
pub(crate) fn encode(result: Result<impl Message, ProposeError>) -> Bytes {
    match result {
        Ok(reply) => seal(Content::Body(reply.encode_to_vec().into())),
        Err(error) => seal(Content::Refusal(to_refusal(&error))),
    }
}

/// Encodes a refusal that a [`ProposeError`] cannot express.
pub(crate) fn encode_refusal(kind: RefusalKind, text: &str) -> Bytes {
    seal(Content::Refusal(new_refusal(kind, text, Vec::new())))
}

fn seal(content: Content) -> Bytes {
    LeaderReply {
        result: Some(content),
    }
    .encode_to_vec()
    .into()
}

/// Decodes the result of a request. [`ProposeError::NoLeader`] means that the request had no effect and can be
/// retried. An empty or malformed response is [`ProposeError::OutcomeUnknown`].
pub(crate) fn decode<R: Message + Default>(response: Bytes) -> Result<R, ProposeError> {
    match LeaderReply::decode(response).unwrap_or_default().result {
        Some(Content::Body(body)) => R::decode(body).map_err(|_| ProposeError::OutcomeUnknown),
        Some(Content::Refusal(refusal)) => Err(to_error(refusal)),
        None => Err(ProposeError::OutcomeUnknown),
    }
}

fn new_refusal(kind: RefusalKind, text: &str, numbers: Vec<u64>) -> Refusal {
    Refusal {
        kind: kind.into(),
        text: text.to_owned(),
        numbers,
    }
}

pub(crate) fn to_refusal(error: &ProposeError) -> Refusal {
    let (kind, text, numbers) = match error {
        // Report these errors as "not the leader", so that the sender retries: a stopping server is about
        // to lose leadership, and a pending membership change soon completes.
        ProposeError::NoLeader | ProposeError::Stopping | ProposeError::ChangePending => {
            (RefusalKind::NotLeader, "", Vec::new())
        }
        ProposeError::Overloaded => (RefusalKind::Overloaded, "", Vec::new()),
        ProposeError::OutcomeUnknown => (RefusalKind::OutcomeUnknown, "", Vec::new()),
        ProposeError::Unverifiable => (RefusalKind::Unverifiable, "", Vec::new()),
        ProposeError::Storage(text) => (RefusalKind::Storage, text.as_str(), Vec::new()),
        ProposeError::Refused(text) => (RefusalKind::Refused, text.as_str(), Vec::new()),
        ProposeError::ResultsTooLarge(bytes) => (RefusalKind::ResultsTooLarge, "", vec![*bytes as u64]),
        ProposeError::ResultsUnavailable(text) => {
            (RefusalKind::ResultsUnavailable, text.as_str(), Vec::new())
        }
        ProposeError::TooLarge(bytes) => (RefusalKind::TooLarge, "", vec![*bytes as u64]),
        ProposeError::LockDelay(operations) => {
            let numbers = operations.iter().map(|&at| at as u64).collect();
            (RefusalKind::LockDelay, "", numbers)
        }
    };
    new_refusal(kind, text, numbers)
}

fn to_error(refusal: Refusal) -> ProposeError {
    let mut numbers = refusal
        .numbers
        .iter()
        .map(|&number| usize::try_from(number).unwrap_or(usize::MAX));
    match refusal.kind() {
        RefusalKind::NotLeader => ProposeError::NoLeader,
        RefusalKind::Overloaded => ProposeError::Overloaded,
        RefusalKind::Unverifiable => ProposeError::Unverifiable,
        RefusalKind::Storage => ProposeError::Storage(refusal.text),
        RefusalKind::Refused => ProposeError::Refused(refusal.text),
        RefusalKind::ResultsTooLarge => ProposeError::ResultsTooLarge(numbers.next().unwrap_or_default()),
        RefusalKind::ResultsUnavailable => ProposeError::ResultsUnavailable(refusal.text),
        RefusalKind::TooLarge => ProposeError::TooLarge(numbers.next().unwrap_or_default()),
        RefusalKind::LockDelay => ProposeError::LockDelay(numbers.collect()),
        RefusalKind::Malformed => {
            ProposeError::Storage(format!("leader rejected the forwarded command: {}", refusal.text))
        }
        RefusalKind::OutcomeUnknown | RefusalKind::Unspecified => ProposeError::OutcomeUnknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejections_round_trip_through_encoding() {
        let errors = [
            ProposeError::NoLeader,
            ProposeError::Overloaded,
            ProposeError::OutcomeUnknown,
            ProposeError::Storage("full".to_owned()),
            ProposeError::TooLarge(7),
            ProposeError::ResultsTooLarge(8),
            ProposeError::ResultsUnavailable("unreadable".to_owned()),
            ProposeError::Refused("why".to_owned()),
            ProposeError::LockDelay(vec![1, 4]),
        ];
        for error in errors {
            let expected = format!("{error:?}");

            let decoded = decode::<()>(encode(Err::<(), _>(error)));

            assert_eq!(format!("{:?}", decoded.unwrap_err()), expected);
        }
    }

    /// A server that is shutting down or does not know the RPC responds with an empty body.
    #[test]
    fn empty_response_is_neither_success_nor_not_leader() {
        assert!(decode::<()>(encode(Ok(()))).is_ok());
        assert!(matches!(
            decode::<()>(Bytes::new()),
            Err(ProposeError::OutcomeUnknown)
        ));
    }
}
