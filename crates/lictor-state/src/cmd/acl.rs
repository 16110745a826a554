//! Commands that write ACL objects. The server that proposed the command has already authorized the request
//! and generated the IDs, secrets and timestamps.

use std::sync::Arc;

use bytes::Bytes;
use lictor_proto::SessionId;
use lictor_proto::v1::{
    AclAuthMethodRow, AclBindingRuleRow, AclBootstrap, AclDelete, AclPolicyRow, AclRoleRow, AclSet,
    AclTokenRow, acl_delete, acl_set,
};

use super::Apply;
use crate::composite_key::Key;
use crate::{ApplyError, Table, TableRow, WatchScope};

pub(super) fn reject<T>(message: impl Into<String>) -> Result<T, ApplyError> {
    Err(ApplyError::Other(message.into()))
}

/// Formats a binary ID as a UUID string.
pub(super) fn format_id(id: &[u8]) -> String {
    SessionId::from_slice(id).map_or_else(String::new, |id| id.to_string())
}

/// Copies IDs out of the command, so that the row does not keep the whole log entry in memory.
fn copy_ids(ids: &[Bytes]) -> Vec<Bytes> {
    ids.iter().map(|id| Bytes::copy_from_slice(id)).collect()
}

impl Apply<'_> {
    pub(super) fn acl_set(&mut self, set: &AclSet) -> Result<bool, ApplyError> {
        match &set.row {
            Some(acl_set::Row::Token(row)) => self.set_acl_token(row, set.is_new),
            Some(acl_set::Row::Policy(row)) => self.set_acl_policy(row, set.is_new),
            Some(acl_set::Row::Role(row)) => self.set_acl_role(row, set.is_new),
            Some(acl_set::Row::AuthMethod(row)) => self.set_acl_auth_method(row, set.is_new),
            Some(acl_set::Row::BindingRule(row)) => self.set_acl_binding_rule(row, set.is_new),
            None => reject("ACL command contains no object to write"),
        }?;
        if set.is_global() {
            self.mark_replicated_acls_modified();
        }
        Ok(true)
    }

    fn set_acl_token(&mut self, row: &AclTokenRow, is_new: bool) -> Result<(), ApplyError> {
        let state = &self.state;
        let old = state.acl_token(&row.accessor);
        if row.accessor.len() != 16 {
            return reject("Invalid Token: AccessorID - not a valid UUID");
        }
        if is_new && old.is_some() {
            return reject("Invalid Token: AccessorID is already in use");
        }
        if !is_new && old.is_none() {
            return reject(format!("Cannot find token {:?}", format_id(&row.accessor)));
        }
        if state
            .acl_token_by_secret(&row.secret)
            .is_some_and(|other| other.accessor != row.accessor)
        {
            return reject("Invalid Token: SecretID is already in use");
        }
        if is_new && !row.auth_method.is_empty() && state.acl_auth_method(&row.auth_method).is_none() {
            // The auth method was deleted during the login, and its tokens must not outlive it.
            return reject(format!("auth method {:?} not found", row.auth_method));
        }
        self.check_acl_links(&row.policies, &row.roles)?;
        self.put_acl_token(row, old.map(|old| old.create_index));
        Ok(())
    }

    /// Stores a token. `created_at` is the create index of the token that it replaces.
    pub(super) fn put_acl_token(&mut self, row: &AclTokenRow, created_at: Option<u64>) {
        let row = Arc::new(AclTokenRow {
            accessor: Bytes::copy_from_slice(&row.accessor),
            policies: copy_ids(&row.policies),
            roles: copy_ids(&row.roles),
            create_index: created_at.unwrap_or(self.index),
            modify_index: self.index,
            ..row.clone()
        });
        self.state.acl.tokens.add(&row);
        self.acl_changed(WatchScope::AclTokens);
        if created_at.is_some() {
            // Also wake the blocking queries that watch this one token, to which its permissions matter. They do not watch all
            // tokens, because every login would then wake them.
            self.mark_dirty(WatchScope::AclTokens, row.accessor.clone());
        }
        self.record_put(TableRow::AclToken(row));
    }

    /// Checks that the linked policies and roles exist. They may be deleted later, which leaves the links
    /// dangling.
    fn check_acl_links(&self, policies: &[Bytes], roles: &[Bytes]) -> Result<(), ApplyError> {
        let missing = policies.iter().find(|id| self.state.acl_policy(id).is_none());
        if let Some(id) = missing {
            return reject(format!("No such ACL policy with ID {:?}", format_id(id)));
        }
        match roles.iter().find(|id| self.state.acl_role(id).is_none()) {
            Some(id) => reject(format!("No such ACL role with ID {:?}", format_id(id))),
            None => Ok(()),
        }
    }

    fn set_acl_policy(&mut self, row: &AclPolicyRow, is_new: bool) -> Result<(), ApplyError> {
        let old = self.state.acl_policy(&row.id);
        if row.id.len() != 16 || is_new == old.is_some() {
            return reject(format!(
                "Invalid Policy: ID {:?} is already in use (on create) or does not exist (on update)",
                format_id(&row.id)
            ));
        }
        if self
            .state
            .acl_policy_by_name(&row.name)
            .is_some_and(|other| other.id != row.id)
        {
            return reject(format!(
                "Invalid Policy: A Policy with Name {:?} already exists",
                row.name
            ));
        }
        self.put_acl_policy(row, old.map(|old| old.create_index));
        Ok(())
    }

    pub(super) fn put_acl_policy(&mut self, row: &AclPolicyRow, created_at: Option<u64>) {
        let row = Arc::new(AclPolicyRow {
            id: Bytes::copy_from_slice(&row.id),
            create_index: created_at.unwrap_or(self.index),
            modify_index: self.index,
            ..row.clone()
        });
        self.state.acl.policies.add(&row);
        self.acl_changed(WatchScope::AclPolicies);
        self.record_put(TableRow::AclPolicy(row));
    }

    fn set_acl_role(&mut self, row: &AclRoleRow, is_new: bool) -> Result<(), ApplyError> {
        let old = self.state.acl_role(&row.id);
        if row.id.len() != 16 || is_new == old.is_some() {
            return reject(format!(
                "Invalid Role: ID {:?} is already in use (on create) or does not exist (on update)",
                format_id(&row.id)
            ));
        }
        if self
            .state
            .acl_role_by_name(&row.name)
            .is_some_and(|other| other.id != row.id)
        {
            return reject(format!(
                "Invalid Role: A Role with Name {:?} already exists",
                row.name
            ));
        }
        if let Some(id) = row.policies.iter().find(|id| self.state.acl_policy(id).is_none()) {
            return reject(format!(
                "Failed to apply role upsert request: No such policy with ID: {}",
                format_id(id)
            ));
        }
        self.put_acl_role(row, old.map(|old| old.create_index));
        Ok(())
    }

    pub(super) fn put_acl_role(&mut self, row: &AclRoleRow, created_at: Option<u64>) {
        let row = Arc::new(AclRoleRow {
            id: Bytes::copy_from_slice(&row.id),
            policies: copy_ids(&row.policies),
            create_index: created_at.unwrap_or(self.index),
            modify_index: self.index,
            ..row.clone()
        });
        self.state.acl.roles.add(&row);
        self.acl_changed(WatchScope::AclPolicies);
        self.record_put(TableRow::AclRole(row));
    }

    fn set_acl_auth_method(&mut self, row: &AclAuthMethodRow, is_new: bool) -> Result<(), ApplyError> {
        let old = self.state.acl_auth_method(&row.name);
        if is_new && old.is_some() {
            return reject(format!(
                "Invalid Auth Method: an auth method {:?} already exists",
                row.name
            ));
        }
        if row.name.is_empty() || !is_new && old.is_none() {
            return reject(format!("Cannot find auth method {:?}", row.name));
        }
        let row = Arc::new(AclAuthMethodRow {
            create_index: old.map_or(self.index, |old| old.create_index),
            modify_index: self.index,
            ..row.clone()
        });
        self.state.acl.methods.add(&row);
        self.acl_changed(WatchScope::AclMethods);
        self.record_put(TableRow::AclAuthMethod(row));
        Ok(())
    }

    fn set_acl_binding_rule(&mut self, row: &AclBindingRuleRow, is_new: bool) -> Result<(), ApplyError> {
        let old = self.state.acl_binding_rule(&row.id);
        if row.id.len() != 16 || is_new == old.is_some() {
            return reject(format!("Cannot find binding rule {:?}", format_id(&row.id)));
        }
        if self.state.acl_auth_method(&row.auth_method).is_none() {
            return reject(format!(
                "Invalid Binding Rule: no such auth method: {:?}",
                row.auth_method
            ));
        }
        let row = Arc::new(AclBindingRuleRow {
            id: Bytes::copy_from_slice(&row.id),
            create_index: old.map_or(self.index, |old| old.create_index),
            modify_index: self.index,
            ..row.clone()
        });
        self.state.acl.bindings.add(&row);
        self.acl_changed(WatchScope::AclMethods);
        self.record_put(TableRow::AclBindingRule(row));
        Ok(())
    }

    /// Deletes an ACL object and returns whether it existed.
    pub(super) fn acl_delete(&mut self, delete: &AclDelete) -> bool {
        if self.state.deletes_global_acl(delete) {
            self.mark_replicated_acls_modified();
        }
        match &delete.row {
            Some(acl_delete::Row::Token(id)) => self.delete_acl_token(id),
            Some(acl_delete::Row::Policy(id)) => self.delete_acl_policy(id),
            Some(acl_delete::Row::Role(id)) => self.delete_acl_role(id),
            Some(acl_delete::Row::BindingRule(id)) => self.delete_acl_binding_rule(id),
            Some(acl_delete::Row::AuthMethod(name)) => {
                let tokens: Vec<_> = self
                    .state
                    .acl
                    .tokens_by_method(name)
                    .filter(|row| row.local || !delete.keeps_replicated_acls)
                    .map(|row| row.accessor.clone())
                    .collect();
                let bindings: Vec<_> = self
                    .state
                    .acl
                    .bindings_by_method(name)
                    .map(|row| row.id.clone())
                    .collect();
                for id in tokens {
                    self.delete_acl_token(&id);
                }
                for id in bindings {
                    self.delete_acl_binding_rule(&id);
                }
                let key = Key::name(name);
                let existed = self.state.acl.methods.remove(&key).is_some();
                self.record_acl_delete(existed, WatchScope::AclMethods, Table::AclAuthMethod, &key)
            }
            None => false,
        }
    }

    pub(super) fn delete_acl_policy(&mut self, id: &[u8]) -> bool {
        let existed = self.state.acl.policies.remove(id).is_some();
        self.record_acl_delete(existed, WatchScope::AclPolicies, Table::AclPolicy, id)
    }

    pub(super) fn delete_acl_role(&mut self, id: &[u8]) -> bool {
        let existed = self.state.acl.roles.remove(id).is_some();
        self.record_acl_delete(existed, WatchScope::AclPolicies, Table::AclRole, id)
    }

    pub(super) fn delete_acl_token(&mut self, id: &[u8]) -> bool {
        let existed = self.state.acl.tokens.remove(id).is_some();
        self.record_acl_delete(existed, WatchScope::AclTokens, Table::AclToken, id)
    }

    fn delete_acl_binding_rule(&mut self, id: &[u8]) -> bool {
        let existed = self.state.acl.bindings.remove(id).is_some();
        self.record_acl_delete(existed, WatchScope::AclMethods, Table::AclBindingRule, id)
    }

    fn record_acl_delete(&mut self, existed: bool, scope: WatchScope, table: Table, key: &[u8]) -> bool {
        if existed {
            self.acl_changed(scope);
            self.record_delete(table, Bytes::copy_from_slice(key));
        }
        existed
    }

    /// Creates the initial management token. After the first bootstrap, `reset_index` must be the index of
    /// the previous bootstrap.
    pub(super) fn acl_bootstrap(&mut self, bootstrap: &AclBootstrap) -> Result<bool, ApplyError> {
        let last = self.state.acl_bootstrap_index;
        if bootstrap.reset_index != last {
            return reject(format!("ACL bootstrap no longer allowed (reset index: {last})"));
        }
        let Some(token) = &bootstrap.token else {
            return reject("ACL bootstrap command contains no token");
        };
        self.set_acl_token(token, true)?;
        self.state.acl_bootstrap_index = self.index;
        self.mark_replicated_acls_modified();
        Ok(true)
    }

    fn acl_changed(&mut self, scope: WatchScope) {
        let indexes = &mut self.state.indexes;
        *match scope {
            WatchScope::AclTokens => &mut indexes.acl_tokens,
            WatchScope::AclPolicies => &mut indexes.acl_policies,
            _ => &mut indexes.acl_methods,
        } = self.index;
        self.mark_dirty(scope, Bytes::new());
    }
}
