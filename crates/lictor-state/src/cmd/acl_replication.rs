//! The command with which a secondary datacenter stores the ACL objects of its primary.

use std::sync::Arc;

use bytes::Bytes;
use lictor_proto::v1::{AclChanges, AclReplicate, AclSource, AclStagedRow};

use super::Apply;
use super::acl::{format_id, reject};
use crate::indexed_table::Keyed as _;
use crate::{ApplyError, Table, TableRow};

impl Apply<'_> {
    /// Stages one batch of replicated ACL changes, or applies all of them with the last batch. The caller must roll the command
    /// back if it fails.
    pub(super) fn acl_replicate(&mut self, command: &AclReplicate) -> Result<(), ApplyError> {
        if command.restored_index != self.state.restored_at {
            return reject("a snapshot was restored while ACLs were being replicated");
        }
        if command.batch == 0 {
            self.take_staged_batches();
        }
        if command.batch as usize != self.state.acl.staged.len() {
            return reject("an earlier batch of the replicated ACLs is missing");
        }
        let Some(source) = &command.source else {
            let row = Arc::new(AclStagedRow {
                batch: command.batch,
                changes: command.changes.clone(),
            });
            self.state.acl.staged.add(&row);
            self.record_put(TableRow::AclStaged(row));
            return Ok(());
        };
        let staged = self.take_staged_batches();
        let batches = staged.iter().map(|row| &row.changes).chain([&command.changes]);
        self.apply_acl_changes(&batches.flatten().collect::<Vec<_>>())?;
        self.state.acl.source = Some(Arc::new(AclSource {
            datacenter: source.datacenter.clone(),
            cluster_id: Bytes::copy_from_slice(&source.cluster_id),
            is_modified: false,
        }));
        // Mark ACLs as bootstrapped. Otherwise, if an operator later made this datacenter the primary, any client could call
        // the bootstrap endpoint and get a management token.
        if self.state.acl_bootstrap_index == 0 {
            self.state.acl_bootstrap_index = self.index;
        }
        Ok(())
    }

    /// Records that this cluster has changed a global object itself, which replication must not undo without a confirmation.
    pub(super) fn mark_replicated_acls_modified(&mut self) {
        if let Some(source) = &mut self.state.acl.source {
            Arc::make_mut(source).is_modified = true;
        }
        self.take_staged_batches();
    }

    fn take_staged_batches(&mut self) -> Vec<Arc<AclStagedRow>> {
        let rows: Vec<_> = std::mem::take(&mut self.state.acl.staged).stored().collect();
        for row in &rows {
            self.record_delete(Table::AclStaged, row.key().into_bytes());
        }
        rows
    }

    fn apply_acl_changes(&mut self, batches: &[&AclChanges]) -> Result<(), ApplyError> {
        let before = self.state.acl.clone();
        // Remove all old rows before inserting new ones. A name or a secret may have moved from one object to another, and
        // would otherwise collide.
        for batch in batches {
            let changed = batch.tokens.iter().map(|token| &token.accessor);
            if let Some(id) = (changed.clone().chain(&batch.deleted_tokens))
                .find(|id| before.tokens.get(id).is_some_and(|token| token.local))
            {
                return reject(format!("a local token has the accessor ID {}", format_id(id)));
            }
            let acl = &mut self.state.acl;
            changed.for_each(|id| drop(acl.tokens.remove(id)));
            (batch.policies.iter()).for_each(|row| drop(acl.policies.remove(&row.id)));
            (batch.roles.iter()).for_each(|row| drop(acl.roles.remove(&row.id)));
            for id in &batch.deleted_tokens {
                self.delete_acl_token(id);
            }
            for id in &batch.deleted_policies {
                self.delete_acl_policy(id);
            }
            for id in &batch.deleted_roles {
                self.delete_acl_role(id);
            }
        }
        let invalid = |kind, id| {
            reject(format!(
                "the replicated {kind} {} is invalid or not unique",
                format_id(id)
            ))
        };
        for batch in batches {
            for row in &batch.tokens {
                if row.accessor.len() != 16 || row.local || self.state.acl.tokens_like(row).next().is_some() {
                    return invalid("token", &row.accessor);
                }
                self.put_acl_token(row, before.tokens.get(&row.accessor).map(|old| old.create_index));
            }
            for row in &batch.policies {
                if row.id.len() != 16 || self.state.acl_policy_by_name(&row.name).is_some() {
                    return invalid("policy", &row.id);
                }
                self.put_acl_policy(row, before.policies.get(&row.id).map(|old| old.create_index));
            }
            for row in &batch.roles {
                if row.id.len() != 16 || self.state.acl_role_by_name(&row.name).is_some() {
                    return invalid("role", &row.id);
                }
                self.put_acl_role(row, before.roles.get(&row.id).map(|old| old.create_index));
            }
        }
        Ok(())
    }
}
