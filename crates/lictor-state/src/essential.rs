//! Decides which client commands a cluster still accepts while its disks are nearly full.

use lictor_proto::Command;
use lictor_proto::v1::{KvVerb, TxnOp, txn_op};

use crate::State;

impl State {
    /// Returns whether `command` may use the reserve of a nearly full disk. Essential commands remove data, or
    /// keep existing locks and health checks working. Commands that add nothing, which includes those that the
    /// leader proposes itself, are essential unless they are listed here.
    pub fn is_essential(&self, command: &Command) -> bool {
        match command {
            // Overwriting a value adds nothing to the state, but the old value stays on disk for a while.
            Command::KvSet(_)
            | Command::KvSetTtl(_)
            | Command::SessionCreate(_)
            | Command::PreparedQuerySet(_)
            | Command::CoordinateSet(_)
            | Command::AclSet(_)
            | Command::Adopt(_)
            | Command::Restore(_) => false,
            Command::Txn(txn) if txn.ops.iter().any(sets_key) => false,
            _ => self.growth(command).may_use_reserve(),
        }
    }
}

fn sets_key(op: &TxnOp) -> bool {
    matches!(&op.op, Some(txn_op::Op::Kv(op)) if matches!(op.verb(), KvVerb::Set | KvVerb::Cas))
}

#[cfg(test)]
mod tests {
    use lictor_proto::v1::{
        FairLockRenew, KvDeleteTree, KvLock, KvSet, KvTxnOp, KvUnlock, ReapTombstones, SessionDestroy, Txn,
    };
    use lictor_proto::{LogIndex, Term};

    use super::*;
    use crate::Effects;

    #[test]
    fn only_removals_and_small_updates_of_existing_locks_are_essential() {
        let set = Command::KvSet(KvSet {
            key: "held".into(),
            value: vec![0; 50_000].into(),
            ..KvSet::default()
        });
        let mut state = State::default();
        state.apply(LogIndex(1), Term(1), &set, &mut Effects::default());
        let release = |len| {
            Command::KvUnlock(KvUnlock {
                key: "held".into(),
                value: vec![0; len].into(),
                ..KvUnlock::default()
            })
        };
        let acquire = |key: &'static str| {
            Command::KvLock(KvLock {
                key: key.into(),
                ..KvLock::default()
            })
        };
        let txn = |verb: KvVerb| {
            let op = Some(txn_op::Op::Kv(KvTxnOp {
                verb: verb.into(),
                key: "held".into(),
                ..KvTxnOp::default()
            }));
            Command::Txn(Txn {
                ops: vec![TxnOp { op }],
                ..Txn::default()
            })
        };

        for (command, is_essential) in [
            (Command::KvDeleteTree(KvDeleteTree::default()), true),
            (Command::SessionDestroy(SessionDestroy::default()), true),
            (Command::ReapTombstones(ReapTombstones::default()), true),
            (Command::FairLockRenew(FairLockRenew::default()), true),
            (release(50_000), true),
            (release(60_000), false),
            (acquire("held"), true),
            (acquire("new"), false),
            (txn(KvVerb::DeleteCas), true),
            (txn(KvVerb::Set), false),
            (set, false),
        ] {
            assert_eq!(
                state.is_essential(&command),
                is_essential,
                "kind {}",
                command.kind()
            );
        }
    }
}
