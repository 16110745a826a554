//! Converts outcomes to and from the protobuf messages that the leader returns for forwarded commands.

use std::sync::Arc;

use bytes::Bytes;
use lictor_proto::ConsulIndex;
use lictor_proto::v1::{
    ApplyFailure, ApplyFailureKind, KvWriteDetailsMessage, OutcomeMessage, QueueOutcomeKind,
    QueueOutcomeMessage, TxnErrorMessage, TxnKvMessage, TxnOutcomeMessage, TxnResultMessage,
    kv_write_details_message, outcome_message, txn_result_message,
};

use prost::Message as _;

use super::{ApplyError, Outcome, TxnError, TxnOutcome, TxnResult};
use crate::{KvFields, KvRow, KvWriteDetails, QueueOutcome, RefusalReason, Value, ValueError, ValueRepair};

impl Outcome {
    /// Converts this outcome to its protobuf message. This blocks if the results of a transaction have values that
    /// are on disk.
    pub fn to_message(&self, repair: Option<&Arc<dyn ValueRepair>>) -> Result<OutcomeMessage, ValueError> {
        let kind = match self {
            Self::Bool(done) => outcome_message::Kind::Done(*done),
            Self::Txn(txn) => outcome_message::Kind::Txn(TxnOutcomeMessage {
                results: txn
                    .results
                    .iter()
                    .map(|result| result_to_message(result, repair))
                    .collect::<Result<_, _>>()?,
                errors: txn.errors.iter().map(error_to_message).collect(),
            }),
            Self::Queue(outcome) => outcome_message::Kind::Queue(queue_outcome_to_message(*outcome)),
            Self::Failed(error) => outcome_message::Kind::Failed(failure_to_message(error)),
            Self::Explained(details) => outcome_message::Kind::Explained(details_to_message(details)),
        };
        Ok(OutcomeMessage { kind: Some(kind) })
    }

    /// Converts a protobuf message to an outcome. Returns `None` if the message uses a variant that this
    /// build does not know.
    pub fn from_message(message: OutcomeMessage) -> Option<Self> {
        Some(match message.kind? {
            outcome_message::Kind::Done(done) => Self::Bool(done),
            outcome_message::Kind::Txn(txn) => Self::Txn(TxnOutcome {
                results: txn
                    .results
                    .into_iter()
                    .map(result_from_message)
                    .collect::<Option<_>>()?,
                errors: txn
                    .errors
                    .into_iter()
                    .map(error_from_message)
                    .collect::<Option<_>>()?,
            }),
            outcome_message::Kind::Queue(message) => Self::Queue(queue_outcome_from_message(message)?),
            outcome_message::Kind::Failed(failed) => Self::Failed(failure_from_message(failed)),
            outcome_message::Kind::Explained(message) => Self::Explained(details_from_message(message)),
        })
    }
}

impl TxnOutcome {
    /// Returns the rows whose large values the results include. Those values may be on disk.
    pub fn rows_with_large_values(&self) -> impl Iterator<Item = &KvRow> {
        let rows = self.results.iter().filter_map(TxnResult::row_with_value);
        rows.filter(|row| row.large_value().is_some())
    }

    /// Returns a close upper bound on the size of the encoded message, without encoding it.
    pub fn message_bytes(&self) -> usize {
        let results: usize = self.results.iter().map(TxnResult::message_bytes).sum();
        let errors = self.errors.iter().map(|error| OVERHEAD_BYTES + error.what.len());
        results + errors.sum::<usize>()
    }
}

impl TxnResult {
    /// Returns the row if the client receives its value, which only some verbs request.
    pub fn row_with_value(&self) -> Option<&KvRow> {
        match self {
            Self::Kv {
                row,
                with_value: true,
            } => Some(row),
            _ => None,
        }
    }

    /// Returns the value that the client receives. It is empty for most verbs.
    pub fn value(&self) -> Value<'_> {
        self.row_with_value().map(KvRow::value).unwrap_or_default()
    }

    /// Returns a close upper bound on the encoded size of this row.
    pub(crate) fn message_bytes(&self) -> usize {
        let payload_bytes = match self {
            Self::Kv { row, .. } => row.key().len() + self.value().len() + row.session().map_or(0, str::len),
            Self::Node(row) => row.encoded_len(),
            Self::Service(row) => row.encoded_len(),
            Self::Check(row) => row.encoded_len(),
        };
        OVERHEAD_BYTES + payload_bytes
    }
}

/// Upper bound on the bytes that integers, tags and length prefixes add to one row or error.
const OVERHEAD_BYTES: usize = 96;

fn result_to_message(
    result: &TxnResult,
    repair: Option<&Arc<dyn ValueRepair>>,
) -> Result<TxnResultMessage, ValueError> {
    let row = match result {
        TxnResult::Kv { row, with_value } => txn_result_message::Row::Kv(TxnKvMessage {
            key: row.key().to_vec().into(),
            value: if *with_value {
                row.read_or_repair(repair)?.into_bytes()
            } else {
                Bytes::new()
            },
            flags: row.flags(),
            session: row.session().map(str::to_owned),
            create_index: row.create_index(),
            modify_index: row.modify_index(),
            lock_index: row.lock_index(),
            with_value: *with_value,
        }),
        TxnResult::Node(row) => txn_result_message::Row::Node((**row).clone()),
        TxnResult::Service(row) => txn_result_message::Row::Service((**row).clone()),
        TxnResult::Check(row) => txn_result_message::Row::Check((**row).clone()),
    };
    Ok(TxnResultMessage { row: Some(row) })
}

fn result_from_message(message: TxnResultMessage) -> Option<TxnResult> {
    Some(match message.row? {
        txn_result_message::Row::Kv(kv) => TxnResult::Kv {
            row: KvRow::new(&KvFields {
                key: &kv.key,
                value: Value::Inline(&kv.value),
                flags: kv.flags,
                session: kv.session.as_deref(),
                acquire_index: 0,
                create_index: kv.create_index,
                modify_index: kv.modify_index,
                lock_index: kv.lock_index,
                author: None,
            }),
            with_value: kv.with_value,
        },
        txn_result_message::Row::Node(row) => TxnResult::Node(Arc::new(row)),
        txn_result_message::Row::Service(row) => TxnResult::Service(Arc::new(row)),
        txn_result_message::Row::Check(row) => TxnResult::Check(Arc::new(row)),
    })
}

fn error_to_message(error: &TxnError) -> TxnErrorMessage {
    TxnErrorMessage {
        op_index: error.op_index as u64,
        what: error.what.clone(),
    }
}

fn error_from_message(message: TxnErrorMessage) -> Option<TxnError> {
    Some(TxnError {
        op_index: usize::try_from(message.op_index).ok()?,
        what: message.what,
    })
}

fn queue_outcome_to_message(outcome: QueueOutcome) -> QueueOutcomeMessage {
    let (kind, index) = match outcome {
        QueueOutcome::Granted { index, .. } => (QueueOutcomeKind::Granted, index),
        QueueOutcome::AlreadyHeld { index, .. } => (QueueOutcomeKind::AlreadyHeld, index),
        QueueOutcome::Waiting { index } => (QueueOutcomeKind::Waiting, index),
        QueueOutcome::Busy => (QueueOutcomeKind::Busy, 0),
        QueueOutcome::Done => (QueueOutcomeKind::Done, 0),
        QueueOutcome::EntryNotFound => (QueueOutcomeKind::EntryNotFound, 0),
        QueueOutcome::LockNotFound => (QueueOutcomeKind::LockNotFound, 0),
        QueueOutcome::ValueTaken => (QueueOutcomeKind::ValueTaken, 0),
    };
    QueueOutcomeMessage {
        kind: kind.into(),
        index,
        fencing_token: outcome.held().map_or(0, |(_, fencing_token)| fencing_token),
    }
}

fn queue_outcome_from_message(message: QueueOutcomeMessage) -> Option<QueueOutcome> {
    let (index, fencing_token) = (message.index, message.fencing_token);
    Some(match message.kind() {
        QueueOutcomeKind::Granted => QueueOutcome::Granted { index, fencing_token },
        QueueOutcomeKind::AlreadyHeld => QueueOutcome::AlreadyHeld { index, fencing_token },
        QueueOutcomeKind::Waiting => QueueOutcome::Waiting { index },
        QueueOutcomeKind::Busy => QueueOutcome::Busy,
        QueueOutcomeKind::Done => QueueOutcome::Done,
        QueueOutcomeKind::EntryNotFound => QueueOutcome::EntryNotFound,
        QueueOutcomeKind::LockNotFound => QueueOutcome::LockNotFound,
        QueueOutcomeKind::ValueTaken => QueueOutcome::ValueTaken,
        QueueOutcomeKind::Unspecified => return None,
    })
}

fn failure_to_message(error: &ApplyError) -> ApplyFailure {
    let (kind, text) = match error {
        ApplyError::MissingSession => (ApplyFailureKind::MissingSession, String::new()),
        ApplyError::InvalidSession(session) => (ApplyFailureKind::InvalidSession, session.clone()),
        ApplyError::MissingNode => (ApplyFailureKind::MissingNode, String::new()),
        ApplyError::MissingCheck(check) => (ApplyFailureKind::MissingCheck, check.clone()),
        ApplyError::CriticalCheck(check) => (ApplyFailureKind::CriticalCheck, check.clone()),
        ApplyError::HistoryLimit(text) => (ApplyFailureKind::HistoryLimit, text.clone()),
        ApplyError::Other(text) => (ApplyFailureKind::Other, text.clone()),
    };
    ApplyFailure {
        kind: kind.into(),
        text,
    }
}

fn failure_from_message(message: ApplyFailure) -> ApplyError {
    match message.kind() {
        ApplyFailureKind::MissingSession => ApplyError::MissingSession,
        ApplyFailureKind::InvalidSession => ApplyError::InvalidSession(message.text),
        ApplyFailureKind::MissingNode => ApplyError::MissingNode,
        ApplyFailureKind::MissingCheck => ApplyError::MissingCheck(message.text),
        ApplyFailureKind::CriticalCheck => ApplyError::CriticalCheck(message.text),
        ApplyFailureKind::HistoryLimit => ApplyError::HistoryLimit(message.text),
        ApplyFailureKind::Other => ApplyError::Other(message.text),
    }
}

fn details_to_message(details: &KvWriteDetails) -> KvWriteDetailsMessage {
    let refused = details.refused.as_ref().map(|refused| match refused {
        RefusalReason::Held { session } => kv_write_details_message::Refused::Held(session.clone()),
        RefusalReason::NotHeld => kv_write_details_message::Refused::NotHeld(true),
        RefusalReason::LockDelay { remaining_ms } => {
            kv_write_details_message::Refused::LockDelayMs(*remaining_ms)
        }
        RefusalReason::IndexMismatch { modify_index } => {
            kv_write_details_message::Refused::Index(*modify_index)
        }
        RefusalReason::Queued { waiting } => kv_write_details_message::Refused::Queued(*waiting),
    });
    KvWriteDetailsMessage {
        done: details.done,
        modify_index: details.modify_index.map(|index| index.0),
        lock_index: details.lock_index,
        fencing_token: details.fencing_token,
        refused,
    }
}

fn details_from_message(message: KvWriteDetailsMessage) -> KvWriteDetails {
    let refused = message.refused.map(|refused| match refused {
        kv_write_details_message::Refused::Held(session) => RefusalReason::Held { session },
        kv_write_details_message::Refused::NotHeld(_) => RefusalReason::NotHeld,
        kv_write_details_message::Refused::LockDelayMs(remaining_ms) => {
            RefusalReason::LockDelay { remaining_ms }
        }
        kv_write_details_message::Refused::Index(modify_index) => {
            RefusalReason::IndexMismatch { modify_index }
        }
        kv_write_details_message::Refused::Queued(waiting) => RefusalReason::Queued { waiting },
    });
    KvWriteDetails {
        done: message.done,
        modify_index: message.modify_index.map(ConsulIndex),
        lock_index: message.lock_index,
        fencing_token: message.fencing_token,
        refused,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round_trip(outcome: &Outcome) -> Outcome {
        Outcome::from_message(outcome.to_message(None).unwrap())
            .expect("an outcome encoded by this build should decode")
    }

    #[test]
    fn transaction_outcome_round_trips() {
        let row = KvRow::new(&KvFields {
            key: b"k",
            value: b"v".into(),
            flags: 7,
            session: Some("S"),
            acquire_index: 0,
            create_index: 1,
            modify_index: 2,
            lock_index: 3,
            author: None,
        });
        let outcome = Outcome::Txn(TxnOutcome {
            results: vec![TxnResult::Kv {
                row,
                with_value: true,
            }],
            errors: vec![TxnError {
                op_index: 5,
                what: "why".to_owned(),
            }],
        });

        assert_eq!(format!("{:?}", round_trip(&outcome)), format!("{outcome:?}"));
    }

    #[test]
    fn message_size_estimate_is_a_close_upper_bound() {
        let row = |key: &[u8], value: &[u8]| {
            KvRow::new(&KvFields {
                key,
                value: value.into(),
                flags: u64::MAX,
                session: Some(&"s".repeat(36)),
                acquire_index: 0,
                create_index: u64::MAX,
                modify_index: u64::MAX,
                lock_index: u64::MAX,
                author: None,
            })
        };
        let results = [(0, 0), (1, 1), (4000, 0), (10, 1 << 20)].map(|(key, value)| TxnResult::Kv {
            row: row(&vec![b'k'; key], &vec![b'v'; value]),
            with_value: true,
        });
        let txn = TxnOutcome {
            results: results.into(),
            errors: vec![TxnError {
                op_index: 127,
                what: "why".to_owned(),
            }],
        };
        let estimate = txn.message_bytes();

        let actual = Outcome::Txn(txn).to_message(None).unwrap().encoded_len();

        assert!(actual <= estimate, "actual size {actual}, estimate {estimate}");
        assert!(
            estimate < actual + 1000,
            "actual size {actual}, estimate {estimate}"
        );
    }

    #[test]
    fn queue_outcomes_round_trip() {
        let outcomes = [
            QueueOutcome::Granted {
                index: 7,
                fencing_token: 11,
            },
            QueueOutcome::AlreadyHeld {
                index: 8,
                fencing_token: 12,
            },
            QueueOutcome::Waiting { index: 9 },
            QueueOutcome::Busy,
            QueueOutcome::Done,
            QueueOutcome::EntryNotFound,
            QueueOutcome::LockNotFound,
            QueueOutcome::ValueTaken,
        ];

        for outcome in outcomes {
            assert!(
                matches!(round_trip(&Outcome::Queue(outcome)), Outcome::Queue(decoded) if decoded == outcome)
            );
        }
    }

    #[test]
    fn write_details_round_trip() {
        let done = KvWriteDetails {
            done: true,
            modify_index: Some(ConsulIndex(7)),
            lock_index: Some(2),
            fencing_token: Some(6),
            refused: None,
        };
        let reasons = [
            RefusalReason::Held {
                session: "S".to_owned(),
            },
            RefusalReason::NotHeld,
            RefusalReason::LockDelay { remaining_ms: 12_400 },
            RefusalReason::IndexMismatch { modify_index: 0 },
            RefusalReason::Queued { waiting: 3 },
        ];
        let refused = reasons
            .into_iter()
            .map(|reason| KvWriteDetails::refused(Some(reason)));

        for details in refused.chain([done, KvWriteDetails::refused(None)]) {
            let Outcome::Explained(decoded) = round_trip(&Outcome::Explained(details.clone())) else {
                panic!("{details:?} decoded as a different variant");
            };
            assert_eq!(decoded, details);
        }
    }

    #[test]
    fn apply_errors_round_trip() {
        let errors = [
            ApplyError::MissingSession,
            ApplyError::InvalidSession("s".to_owned()),
            ApplyError::MissingNode,
            ApplyError::MissingCheck("c".to_owned()),
            ApplyError::CriticalCheck("c".to_owned()),
            ApplyError::Other("o".to_owned()),
        ];

        for error in errors {
            let Outcome::Failed(decoded) = round_trip(&Outcome::Failed(error.clone())) else {
                panic!("error `{error}` decoded as a different variant");
            };
            assert_eq!(decoded, error);
        }
    }
}
