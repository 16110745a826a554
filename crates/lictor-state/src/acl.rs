//! The ACL tables and their read methods: tokens, policies, roles, auth methods and binding rules. IDs,
//! secrets and timestamps are chosen by the server that proposes a command, so that the state machine stays
//! deterministic.

use std::sync::Arc;

use lictor_proto::Sha256;
use lictor_proto::v1::{
    AclAuthMethodRow, AclBindingRuleRow, AclDelete, AclPolicyRow, AclRoleRow, AclSource, AclStagedRow,
    AclTokenRow, acl_delete,
};

use crate::State;
use crate::composite_key::Key;
use crate::indexed_table::IndexedTable;
use crate::schema::{ACL_BY_NAME, BINDINGS_BY_METHOD, TOKENS_BY_EXPIRY, TOKENS_BY_METHOD, TOKENS_BY_SECRET};

/// The ACL tables.
#[derive(Clone, Debug, Default)]
pub(crate) struct AclTables {
    pub(crate) tokens: IndexedTable<AclTokenRow>,
    pub(crate) policies: IndexedTable<AclPolicyRow>,
    pub(crate) roles: IndexedTable<AclRoleRow>,
    pub(crate) methods: IndexedTable<AclAuthMethodRow>,
    pub(crate) bindings: IndexedTable<AclBindingRuleRow>,
    pub(crate) staged: IndexedTable<AclStagedRow>,
    pub(crate) source: Option<Arc<AclSource>>,
}

/// Returns the lookup key for a secret ID. The key is a hash, so the lookup time does not reveal how much of
/// a guessed secret is correct.
pub(crate) fn secret_key(secret: &str) -> Key {
    Key::bytes(&Sha256::digest(secret))
}

impl AclTables {
    /// Returns the stored tokens that have the accessor ID or the secret of `token`.
    pub(crate) fn tokens_like(&self, token: &AclTokenRow) -> impl Iterator<Item = &Arc<AclTokenRow>> {
        let by_secret = self
            .tokens
            .get_by_index(TOKENS_BY_SECRET, &secret_key(&token.secret));
        self.tokens.get(&token.accessor).into_iter().chain(by_secret)
    }

    pub(crate) fn tokens_by_method<'a>(
        &'a self,
        method: &str,
    ) -> impl Iterator<Item = &'a Arc<AclTokenRow>> + Send + use<'a> {
        self.tokens.scan_index(TOKENS_BY_METHOD, Key::name(method))
    }

    pub(crate) fn bindings_by_method<'a>(
        &'a self,
        method: &str,
    ) -> impl Iterator<Item = &'a Arc<AclBindingRuleRow>> + Send + use<'a> {
        self.bindings.scan_index(BINDINGS_BY_METHOD, Key::name(method))
    }
}

impl State {
    /// Returns the token with the given 16-byte accessor ID.
    pub fn acl_token(&self, accessor: &[u8]) -> Option<&Arc<AclTokenRow>> {
        self.acl.tokens.get(accessor)
    }

    /// Returns a copy of `token` in which the roles are replaced by the policies, identities and templates
    /// that they grant.
    pub fn acl_expand_roles(&self, token: &AclTokenRow) -> AclTokenRow {
        let mut expanded = token.clone();
        for role in std::mem::take(&mut expanded.roles) {
            let Some(role) = self.acl_role(&role) else {
                continue;
            };
            expanded.policies.extend_from_slice(&role.policies);
            expanded
                .service_identities
                .extend_from_slice(&role.service_identities);
            expanded.node_identities.extend_from_slice(&role.node_identities);
            expanded.templates.extend_from_slice(&role.templates);
        }
        expanded
    }

    /// Returns the token with the given secret ID.
    pub fn acl_token_by_secret(&self, secret: &str) -> Option<&Arc<AclTokenRow>> {
        self.acl
            .tokens
            .get_by_index(TOKENS_BY_SECRET, &secret_key(secret))
    }

    /// Returns all tokens, ordered by accessor ID.
    pub fn acl_tokens(&self) -> Box<dyn Iterator<Item = &Arc<AclTokenRow>> + Send + '_> {
        Box::new(self.acl.tokens.iter())
    }

    /// Returns the tokens that have an expiration time, earliest first.
    pub fn acl_tokens_by_expiry(&self) -> Box<dyn Iterator<Item = &Arc<AclTokenRow>> + Send + '_> {
        Box::new(self.acl.tokens.scan_index(TOKENS_BY_EXPIRY, Key::default()))
    }

    /// Returns the policy with the given ID.
    pub fn acl_policy(&self, id: &[u8]) -> Option<&Arc<AclPolicyRow>> {
        self.acl.policies.get(id)
    }

    /// Returns the policy with the given name, ignoring case.
    pub fn acl_policy_by_name(&self, name: &str) -> Option<&Arc<AclPolicyRow>> {
        self.acl.policies.get_by_index(ACL_BY_NAME, &Key::name(name))
    }

    /// Returns all policies, ordered by name.
    pub fn acl_policies(&self) -> Box<dyn Iterator<Item = &Arc<AclPolicyRow>> + Send + '_> {
        Box::new(self.acl.policies.scan_index(ACL_BY_NAME, Key::default()))
    }

    /// Returns the role with the given ID.
    pub fn acl_role(&self, id: &[u8]) -> Option<&Arc<AclRoleRow>> {
        self.acl.roles.get(id)
    }

    /// Returns the role with the given name, ignoring case.
    pub fn acl_role_by_name(&self, name: &str) -> Option<&Arc<AclRoleRow>> {
        self.acl.roles.get_by_index(ACL_BY_NAME, &Key::name(name))
    }

    /// Returns all roles, ordered by name.
    pub fn acl_roles(&self) -> Box<dyn Iterator<Item = &Arc<AclRoleRow>> + Send + '_> {
        Box::new(self.acl.roles.scan_index(ACL_BY_NAME, Key::default()))
    }

    /// Returns the auth method with the given name, ignoring case.
    pub fn acl_auth_method(&self, name: &str) -> Option<&Arc<AclAuthMethodRow>> {
        self.acl.methods.get(&Key::name(name))
    }

    /// Returns all auth methods, ordered by name.
    pub fn acl_auth_methods(&self) -> Box<dyn Iterator<Item = &Arc<AclAuthMethodRow>> + Send + '_> {
        Box::new(self.acl.methods.iter())
    }

    /// Returns the binding rule with the given ID.
    pub fn acl_binding_rule(&self, id: &[u8]) -> Option<&Arc<AclBindingRuleRow>> {
        self.acl.bindings.get(id)
    }

    /// Returns all binding rules, ordered by ID.
    pub fn acl_binding_rules(&self) -> Box<dyn Iterator<Item = &Arc<AclBindingRuleRow>> + Send + '_> {
        Box::new(self.acl.bindings.iter())
    }

    /// Returns the binding rules of an auth method.
    pub fn acl_binding_rules_by_method<'a>(
        &'a self,
        method: &str,
    ) -> Box<dyn Iterator<Item = &'a Arc<AclBindingRuleRow>> + Send + 'a> {
        Box::new(self.acl.bindings_by_method(method))
    }

    /// Returns the index of the last ACL bootstrap, or 0 if ACLs have never been bootstrapped.
    pub fn acl_bootstrap_index(&self) -> u64 {
        self.acl_bootstrap_index
    }

    /// Returns whether ACLs have been neither bootstrapped nor replicated, and there is no token besides the anonymous one.
    pub fn has_no_acl_data(&self) -> bool {
        self.acl_bootstrap_index == 0 && self.acl.tokens.len() <= 1
    }

    /// Returns the cluster from which the policies, roles and global tokens were last replicated.
    pub fn acl_source(&self) -> Option<&AclSource> {
        self.acl.source.as_deref()
    }

    /// Returns whether `delete` would remove a policy, a role or a global token.
    pub fn deletes_global_acl(&self, delete: &AclDelete) -> bool {
        match &delete.row {
            Some(acl_delete::Row::Token(id)) => self.acl_token(id).is_some_and(|token| !token.local),
            Some(acl_delete::Row::Policy(id)) => self.acl_policy(id).is_some(),
            Some(acl_delete::Row::Role(id)) => self.acl_role(id).is_some(),
            Some(acl_delete::Row::AuthMethod(name)) => {
                !delete.keeps_replicated_acls && self.acl.tokens_by_method(name).any(|token| !token.local)
            }
            Some(acl_delete::Row::BindingRule(_)) | None => false,
        }
    }

    /// Returns whether an ACL replication has staged some batches, and has not applied its last one.
    pub fn has_staged_acl_changes(&self) -> bool {
        !self.acl.staged.is_empty()
    }
}
