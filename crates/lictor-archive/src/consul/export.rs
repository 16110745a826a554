//! Exports the state as a snapshot for Consul 1.14, and reports the data that
//! this format cannot represent.

use std::collections::BTreeMap;
use std::io::{self, Write};

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use lictor_acl::Template;
use lictor_proto::v1::{AclBindingRuleRow, AclPolicyRow, AclRoleRow, AclTemplate, AclTokenRow, Cleanup};
use lictor_proto::{Command, Sha256};
use lictor_state::{Effects, IndexedKey, KvRow, State, TableRow};

use super::field_mapping::FieldValue;
use super::{
    AUTH_METHOD, BINDING_RULE, BOOTSTRAP_INDEX, INDEX, KVS, POLICY, QUERY, REGISTER, ROLE, SESSION,
    TABLE_INDEXES, TOKEN, TOMBSTONE, catalog,
};
use crate::msgpack::Value;
use crate::snapshot_metadata::CONSUL_VERSION;
use crate::snapshot_writer::{encode_last_index, write_tar};
use crate::{SnapshotContents, SnapshotMetadata};

/// A snapshot export that Consul 1.14 can inspect and restore.
///
/// Consul 1.14 has no templated policies. They are exported as ordinary policies with the same rules, and
/// binding rules that refer to them become service or node identity bindings.
#[derive(Debug)]
pub struct ConsulExport {
    state: State,
    meta: SnapshotMetadata,
    nodeless_sessions: u64,
}

impl ConsulExport {
    /// Prepares the export. Encodes all rows once to compute the size of `state.bin`.
    ///
    /// # Errors
    ///
    /// Returns an error if a value cannot be read or the size does not fit in an `i64`.
    pub fn new(contents: SnapshotContents) -> io::Result<Self> {
        let mut state = contents.state;
        let (index, term) = state.applied();
        // Consul has no sessions without a node. End them, so that no key stays locked by a session that does not exist.
        let nodeless = state.sessions().filter(|session| session.is_nodeless);
        let nodeless: Vec<_> = nodeless.map(|session| session.id.clone()).collect();
        let nodeless_sessions = nodeless.len() as u64;
        for id in nodeless {
            let destroy = Command::SessionDestroy(lictor_proto::v1::SessionDestroy {
                id,
                ..Default::default()
            });
            state.apply(index, term, &destroy, &mut Effects::default());
        }
        // Consul would never release the remaining locks of an invalidated session, so release them now.
        while state.needs_cleanup() {
            state.apply(
                index,
                term,
                &Command::Cleanup(Cleanup {}),
                &mut Effects::default(),
            );
        }
        let mut export = Self {
            state,
            nodeless_sessions,
            meta: SnapshotMetadata {
                version: CONSUL_VERSION,
                ..contents.meta
            },
        };
        let mut size = 0;
        export.for_each_record(|record| {
            size += record.len() as u64;
            Ok(())
        })?;
        export.meta.size = i64::try_from(size).map_err(io::Error::other)?;
        Ok(export)
    }

    /// Returns a description and a count for each kind of data that the export omits because Consul cannot
    /// represent it.
    pub fn skipped(&self) -> Vec<(&'static str, u64)> {
        let nodeless = (
            "sessions from other datacenters, with their locks",
            self.nodeless_sessions,
        );
        let mut counts = BTreeMap::from_iter(Some(nodeless).filter(|(_, count)| *count > 0));
        let mut add = |label, is_present| {
            if is_present {
                *counts.entry(label).or_default() += 1;
            }
        };
        for row in self.state.dump() {
            match row {
                TableRow::Queue(_) => add("fair lock queue entries", true),
                TableRow::LockWait(_) => add("lock queue waiters", true),
                TableRow::KvRetention(_) => add("retention rules and their history", true),
                TableRow::KvTtl(_) => add("key TTLs (the keys will never expire)", true),
                TableRow::Service(row) => {
                    let has_mesh_settings = [&row.proxy_json, &row.connect_json]
                        .iter()
                        .any(|json| !json.is_empty());
                    add("service mesh settings", has_mesh_settings);
                    add("additional service ports", !row.ports_json.is_empty());
                    add("service localities", !row.locality_json.is_empty());
                    add("`AI` fields of service definitions", !row.ai_json.is_empty());
                }
                TableRow::AclAuthMethod(row) => {
                    add(
                        "token name formats of auth methods",
                        !row.token_name_format.is_empty(),
                    );
                }
                TableRow::AclBindingRule(row) => {
                    add(
                        "binding rules that bind to policies",
                        convert_binding_rule(&row).is_none(),
                    );
                }
                _ => {}
            }
        }
        counts.into_iter().collect()
    }

    /// Writes the snapshot file to `out`.
    ///
    /// # Errors
    ///
    /// Returns an error if a value cannot be read or writing to `out` fails. The output is then not a valid snapshot.
    pub fn write_to(&self, out: impl Write) -> io::Result<()> {
        let mut out = GzEncoder::new(out, Compression::fast());
        write_tar(&mut out, &self.meta, |out| {
            let mut digest = Sha256::default();
            self.for_each_record(|record| {
                digest.update(record);
                out.write_all(record)
            })?;
            Ok(digest.finalize())
        })?;
        out.finish()?.flush()
    }

    /// Passes the header and then each record of `state.bin` to `emit`, in the order that Consul writes them.
    fn for_each_record(&self, mut emit: impl FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
        let state = &self.state;
        emit(&encode_last_index(self.meta.index))?;
        let mut bytes = Vec::new();
        let mut put = |kind: u8, value: Value| {
            bytes.clear();
            bytes.push(kind);
            value.encode(&mut bytes);
            emit(&bytes)
        };
        for value in catalog::registrations(state) {
            put(REGISTER, value)?;
        }
        for row in state.sessions() {
            put(SESSION, row.write())?;
        }
        self.write_acl_records(&mut put)?;
        for row in state.kv_list(b"") {
            put(
                KVS,
                kv_record(row, &row.value().read(lictor_state::CachePolicy::Bypass)?),
            )?;
        }
        for (key, index) in self.tombstones() {
            put(TOMBSTONE, tombstone_record(&key, index))?;
        }
        for row in state.prepared_queries() {
            put(QUERY, row.write())?;
        }
        let mut indexes = state.table_indexes();
        for (name, accessor) in TABLE_INDEXES {
            let index = *accessor(&mut indexes);
            put(INDEX, index_record(name, index))?;
            if matches!(name, "nodes" | "services" | "checks") {
                // Consul keeps the index of local (non-peered) catalog data under this name.
                put(INDEX, index_record(&format!("peer.~:{name}"), index))?;
            }
        }
        match state.acl_bootstrap_index() {
            0 => Ok(()),
            index => put(INDEX, index_record(BOOTSTRAP_INDEX, index)),
        }
    }

    fn write_acl_records(&self, put: &mut impl FnMut(u8, Value) -> io::Result<()>) -> io::Result<()> {
        let state = &self.state;
        let mut expanded_policies = BTreeMap::new();
        let mut expand = |policies: &[Bytes], templates: &[AclTemplate]| {
            let mut ids = policies.to_vec();
            for policy in templates.iter().filter_map(expand_template) {
                ids.push(policy.id.clone());
                expanded_policies.insert(policy.id.clone(), policy);
            }
            ids
        };
        for row in state.acl_tokens() {
            let row = AclTokenRow {
                policies: expand(&row.policies, &row.templates),
                templates: Vec::new(),
                ..(**row).clone()
            };
            put(TOKEN, row.write())?;
        }
        for row in state.acl_roles() {
            let row = AclRoleRow {
                policies: expand(&row.policies, &row.templates),
                templates: Vec::new(),
                ..(**row).clone()
            };
            put(ROLE, row.write())?;
        }
        for row in state.acl_policies() {
            put(POLICY, row.write())?;
        }
        let index = state.table_indexes().acl_policies;
        for row in expanded_policies.into_values() {
            let row = AclPolicyRow {
                create_index: index,
                modify_index: index,
                ..row
            };
            put(POLICY, row.write())?;
        }
        for row in state
            .acl_binding_rules()
            .filter_map(|row| convert_binding_rule(row))
        {
            put(BINDING_RULE, row.write())?;
        }
        for row in state.acl_auth_methods() {
            put(AUTH_METHOD, row.write())?;
        }
        Ok(())
    }

    /// Returns the index of each deletion, by key. Tombstones of single keys and of recursively deleted
    /// prefixes are merged, because Consul does not distinguish them. Deletion marks are left out, because
    /// Consul keeps no record of reaped tombstones.
    fn tombstones(&self) -> BTreeMap<Vec<u8>, u64> {
        let mut all = BTreeMap::new();
        let mut add = |tombstone: &IndexedKey| {
            let index: &mut u64 = all.entry(tombstone.key().to_vec()).or_default();
            *index = tombstone.index().max(*index);
        };
        for row in self.state.dump() {
            match row {
                TableRow::KvTomb(mark) | TableRow::KvTree(mark) => add(&mark),
                _ => {}
            }
        }
        all
    }
}

fn map<const N: usize>(fields: [(&str, Value); N]) -> Value {
    Value::Map(fields.map(|(name, value)| (Value::from(name), value)).into())
}

fn kv_record(row: &KvRow, value: &[u8]) -> Value {
    map([
        ("Key", Value::Bytes(row.key().to_vec())),
        ("Value", Value::Bytes(value.to_vec())),
        ("Flags", Value::Uint(row.flags())),
        ("Session", Value::from(row.session().unwrap_or_default())),
        ("LockIndex", Value::Uint(row.lock_index())),
        ("CreateIndex", Value::Uint(row.create_index())),
        ("ModifyIndex", Value::Uint(row.modify_index())),
    ])
}

fn tombstone_record(key: &[u8], index: u64) -> Value {
    map([
        ("Key", Value::Bytes(key.to_vec())),
        ("ModifyIndex", Value::Uint(index)),
    ])
}

fn index_record(table: &str, index: u64) -> Value {
    map([("Key", Value::from(table)), ("Value", Value::Uint(index))])
}

/// Expands a templated policy into an ordinary policy. The ID is derived from the template, so equal
/// templates share one policy. Returns `None` for an unknown template, which grants nothing in Lictor either.
fn expand_template(template: &AclTemplate) -> Option<AclPolicyRow> {
    let AclTemplate {
        template,
        name,
        datacenters,
    } = template;
    let rules = Template::from_name(template)?.policy(name).to_string();
    let digest = Sha256::digest(format!("{template}\n{name}\n{}", datacenters.join("\n")));
    let id = Bytes::copy_from_slice(&digest[..16]);
    Some(AclPolicyRow {
        name: format!("{}-{}", template.replace('/', "-"), hex::encode(&id[..4])),
        id,
        description: format!("Expanded from templated policy {template} for {name:?}"),
        rules,
        datacenters: datacenters.clone(),
        ..AclPolicyRow::default()
    })
}

/// Converts a binding rule for Consul 1.14. Returns `None` if that version has no equivalent bind type.
fn convert_binding_rule(row: &AclBindingRuleRow) -> Option<AclBindingRuleRow> {
    let bind_type = match (row.bind_type.as_str(), row.bind_name.as_str()) {
        ("service" | "node" | "role", _) => return Some(row.clone()),
        ("templated-policy", "builtin/service") => "service",
        ("templated-policy", "builtin/node") => "node",
        _ => return None,
    };
    Some(AclBindingRuleRow {
        bind_type: bind_type.to_owned(),
        bind_name: row.bind_vars_name.clone(),
        bind_vars_name: String::new(),
        ..row.clone()
    })
}
