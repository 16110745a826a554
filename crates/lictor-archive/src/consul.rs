//! Imports Consul snapshots and exports snapshots that Consul can restore.
//!
//! Each record has a type byte and a value whose field names match the HTTP API. Keys, sessions, nodes,
//! services, checks, prepared queries and ACL objects are imported with their indexes. A Consul tombstone
//! does not say whether it covers one key or a whole prefix, so it is imported as a prefix tombstone, which
//! covers both cases.

mod acl;
mod catalog;
mod export;
mod field_mapping;

use std::collections::BTreeMap;
use std::sync::Arc;

use lictor_proto::go_compat;
use lictor_proto::v1::{MetaRow, SessionRow, SessionServiceCheck, StringList, TableIndexes};
use lictor_state::{
    CachePolicy, IndexedKey, KvFields, KvRow, Loader, State, TableRow, ValueError, ValueLoader,
};

use crate::ArchiveError;
use crate::msgpack::Value;

pub use export::ConsulExport;
use field_mapping::{Codec, FieldValue, FieldVisitor, Message};

pub(crate) const REGISTER: u8 = 0;
pub(crate) const KVS: u8 = 2;
const SESSION: u8 = 3;
/// Record type of a legacy ACL token from before Consul 1.4.
const LEGACY_TOKEN: u8 = 4;
const TOMBSTONE: u8 = 5;
const QUERY: u8 = 7;
const BOOTSTRAP: u8 = 11;
const INDEX: u8 = 16;
const TOKEN: u8 = 17;
const POLICY: u8 = 19;
const ROLE: u8 = 23;
const BINDING_RULE: u8 = 25;
const AUTH_METHOD: u8 = 27;

/// A record other than a key is assumed to need at least this fraction of its length in memory. Records are larger
/// than rows, because they name their fields, and each service and check repeats its node.
const RECORD_MEMORY_DIVISOR: u64 = 4;

/// Record type names as printed by `consul snapshot inspect`, indexed by type byte.
const RECORD_TYPE_NAMES: [&str; 44] = [
    "Register",
    "Deregister",
    "KVS",
    "Session",
    "ACL",
    "Tombstone",
    "CoordinateBatchUpdate",
    "PreparedQuery",
    "Txn",
    "Autopilot",
    "Area",
    "ACLBootstrap",
    "Intention",
    "ConnectCA",
    "ConnectCAProviderState",
    "ConnectCAConfig",
    "Index",
    "ACLToken",
    "ACLTokenDelete",
    "ACLPolicy",
    "ACLPolicyDelete",
    "ConnectCALeaf",
    "ConfigEntry",
    "ACLRole",
    "ACLRoleDelete",
    "ACLBindingRule",
    "ACLBindingRuleDelete",
    "ACLAuthMethod",
    "ACLAuthMethodDelete",
    "ChunkingState",
    "FederationState",
    "SystemMetadata",
    "ServiceVirtualIP",
    "FreeVirtualIP",
    "KindServiceName",
    "Peering",
    "PeeringDelete",
    "Unknown(37)",
    "PeeringTrustBundle",
    "PeeringTrustBundleDelete",
    "PeeringSecret",
    "RaftLogVerifierCheckpoint",
    "Resource",
    "UpdateManualVirtualIPRequestType",
];

/// Returns the name of a record type.
pub(crate) fn record_type_name(kind: u8) -> String {
    RECORD_TYPE_NAMES
        .get(usize::from(kind))
        .map_or_else(|| format!("Unknown({kind})"), |name| (*name).to_owned())
}

pub(crate) fn corrupt(reason: &str) -> ArchiveError {
    ArchiveError::Content(format!("state.bin is corrupt: {reason}"))
}

/// Builds Lictor's state (keys, sessions, catalog and ACL objects) from the records of a Consul snapshot.
#[derive(Default)]
pub(crate) struct ConsulImporter {
    values: ValueLoader,
    memory_bytes: u64,
    kv: Vec<TableRow>,
    tombstones: BTreeMap<Vec<u8>, u64>,
    rows: Vec<TableRow>,
    catalog: catalog::CatalogImporter,
    indexes: TableIndexes,
    bootstrap_index: u64,
    skipped: BTreeMap<u8, u64>,
}

impl ConsulImporter {
    /// Creates an importer that passes large values to `values`.
    pub(crate) fn new(values: ValueLoader) -> Self {
        Self {
            values,
            ..Self::default()
        }
    }

    /// Returns a low estimate of the memory of the records that were imported so far.
    pub(crate) fn min_memory_bytes(&self) -> u64 {
        self.memory_bytes
    }

    /// Imports one record, whose encoding has `len_bytes`. Records of unsupported types are counted and skipped.
    pub(crate) fn add_record(&mut self, kind: u8, value: &Value, len_bytes: u64) -> Result<(), ArchiveError> {
        let kind = match kind {
            TOKEN if acl::is_legacy(value) => LEGACY_TOKEN,
            kind => kind,
        };
        // Lictor has no namespaces, so importing a namespaced object would widen the access that it grants.
        let affects_access = matches!(kind, QUERY | TOKEN | POLICY | ROLE | BINDING_RULE | AUTH_METHOD);
        if affects_access && has_enterprise_scope(value) {
            self.skip(kind);
            return Ok(());
        }
        let imported = match kind {
            KVS => decode_kv(value).map(|fields| self.add_kv(&fields)).transpose()?,
            TOMBSTONE => decode_tombstone(value).map(|(key, index)| {
                self.tombstones.insert(key, index);
            }),
            REGISTER => self.catalog.add_registration(value),
            INDEX => self.add_table_index(value),
            BOOTSTRAP => value
                .field("ModifyIndex")
                .uint()
                .map(|index| self.bootstrap_index = index),
            SESSION => self.add_row(value, TableRow::Session),
            QUERY => self.add_row(value, TableRow::PreparedQuery),
            TOKEN => self.add_row(value, TableRow::AclToken),
            POLICY => self.add_row(value, TableRow::AclPolicy),
            ROLE => self.add_row(value, TableRow::AclRole),
            BINDING_RULE => self.add_row(value, TableRow::AclBindingRule),
            AUTH_METHOD => self.add_row(value, TableRow::AclAuthMethod),
            _ => {
                self.skip(kind);
                return Ok(());
            }
        };
        if kind != KVS {
            self.memory_bytes += len_bytes / RECORD_MEMORY_DIVISOR;
        }
        imported.ok_or_else(|| corrupt(&format!("invalid {} record", record_type_name(kind))))
    }

    fn add_kv(&mut self, fields: &KvFields<'_>) -> Result<(), ValueError> {
        let large = self.values.load(&fields.value.read(CachePolicy::Bypass)?)?;
        let row = TableRow::Kv(KvRow::new(&KvFields {
            value: large.as_ref().map_or(fields.value, lictor_state::Value::Large),
            ..*fields
        }));
        self.memory_bytes += row.min_memory_bytes();
        self.kv.push(row);
        Ok(())
    }

    fn skip(&mut self, kind: u8) {
        *self.skipped.entry(kind).or_default() += 1;
    }

    fn add_row<M: Message>(&mut self, value: &Value, row: fn(Arc<M>) -> TableRow) -> Option<()> {
        self.rows.push(row(Arc::new(M::read(value)?)));
        Some(())
    }

    /// Returns the name and count of each record type that was skipped.
    pub(crate) fn skipped(&self) -> Vec<(String, u64)> {
        self.skipped
            .iter()
            .map(|(kind, count)| (record_type_name(*kind), *count))
            .collect()
    }

    /// Builds Lictor's state from the imported rows, at the applied Raft index in `meta`.
    pub(crate) fn finish(mut self, meta: MetaRow) -> Result<State, ArchiveError> {
        let meta = MetaRow {
            indexes: Some(self.indexes),
            acl_bootstrap_index: self.bootstrap_index,
            ..meta
        };
        let mut loader = Loader::new(&meta).with_values(self.values);
        self.kv
            .sort_by(|a, b| a.kv_row().map(KvRow::key).cmp(&b.kv_row().map(KvRow::key)));
        let kv = self.kv.into_iter();
        let tombstones = self.tombstones.into_iter();
        let tombstones = tombstones.map(|(prefix, index)| TableRow::KvTree(IndexedKey::new(&prefix, index)));
        for row in kv
            .chain(tombstones)
            .chain(self.rows)
            .chain(self.catalog.into_rows())
        {
            loader.push(row).map_err(ArchiveError::content)?;
        }
        Ok(loader.finish())
    }

    fn add_table_index(&mut self, value: &Value) -> Option<()> {
        let index = value.field("Value").uint()?;
        let name = value.field("Key").text()?;
        if name == BOOTSTRAP_INDEX {
            self.bootstrap_index = index;
        }
        if let Some((_, accessor)) = TABLE_INDEXES.iter().find(|(table, _)| *table == name) {
            let slot = accessor(&mut self.indexes);
            *slot = index.max(*slot);
        }
        Some(())
    }
}

/// Name of the `Index` record in which Consul stores the Raft index of the last ACL bootstrap. The other
/// `Index` records hold the last-modified index of each table.
const BOOTSTRAP_INDEX: &str = "acl-token-bootstrap";

type IndexAccessor = fn(&mut TableIndexes) -> &mut u64;

/// Maps each Consul table name to the field of `TableIndexes` that holds its last-modified index. Some Consul
/// tables share one field.
const TABLE_INDEXES: [(&str, IndexAccessor); 12] = [
    ("kvs", |indexes| &mut indexes.kv),
    ("tombstones", |indexes| &mut indexes.tombstones),
    ("sessions", |indexes| &mut indexes.sessions),
    ("nodes", |indexes| &mut indexes.nodes),
    ("services", |indexes| &mut indexes.services),
    ("checks", |indexes| &mut indexes.checks),
    ("prepared-queries", |indexes| &mut indexes.prepared_queries),
    ("acl-tokens", |indexes| &mut indexes.acl_tokens),
    ("acl-policies", |indexes| &mut indexes.acl_policies),
    ("acl-roles", |indexes| &mut indexes.acl_policies),
    ("acl-auth-methods", |indexes| &mut indexes.acl_methods),
    ("acl-binding-rules", |indexes| &mut indexes.acl_methods),
];

/// Returns `true` if the record belongs to a non-default Consul Enterprise namespace or partition.
fn has_enterprise_scope(value: &Value) -> bool {
    ["Namespace", "Partition"]
        .iter()
        .any(|field| !matches!(value.field(field).text(), Some("" | "default")))
}

fn decode_kv(value: &Value) -> Option<KvFields<'_>> {
    let session = value.field("Session").text()?;
    let key = value.field("Key").bytes()?;
    if key.is_empty() || session.len() > usize::from(u8::MAX) {
        return None;
    }
    Some(KvFields {
        key,
        value: value.field("Value").bytes()?.into(),
        flags: value.field("Flags").uint()?,
        session: Some(session).filter(|session| !session.is_empty()),
        acquire_index: 0,
        create_index: value.field("CreateIndex").uint()?,
        modify_index: value.field("ModifyIndex").uint()?,
        lock_index: value.field("LockIndex").uint()?,
        author: None,
    })
}

fn decode_tombstone(value: &Value) -> Option<(Vec<u8>, u64)> {
    Some((
        value.field("Key").bytes()?.to_vec(),
        value.field("ModifyIndex").uint()?,
    ))
}

impl Message for SessionRow {
    fn fields(&mut self, fields: &mut FieldVisitor<'_>) -> Option<()> {
        fields.field("ID", &mut self.id)?;
        fields.field("Name", &mut self.name)?;
        fields.field("Node", &mut self.node)?;
        fields.field("LockDelay", &mut self.lock_delay_ns)?;
        let behavior: Codec<i32> = (
            |value| Some(i32::from(value.text()? == "delete")),
            |behavior| Value::from(if *behavior == 1 { "delete" } else { "release" }),
        );
        fields.field_with("Behavior", &mut self.behavior, behavior)?;
        fields.field("TTL", &mut self.ttl)?;
        self.ttl_ms = match self.ttl.as_str() {
            "" => 0,
            ttl => u64::try_from(go_compat::parse_duration(ttl).ok()? / 1_000_000).ok()?,
        };
        fields.field("NodeChecks", &mut self.node_checks)?;
        let mut is_null = self.service_checks.is_empty() && self.empty_service_checks.is_none();
        fields.nullable("ServiceChecks", &mut self.service_checks, &mut is_null)?;
        let is_empty = self.service_checks.is_empty() && !is_null;
        self.empty_service_checks = is_empty.then(StringList::default);
        fields.field("Checks", &mut self.checks)?;
        // Consul omits an empty `Checks` from its responses.
        self.checks.take_if(|checks| checks.items.is_empty());
        fields.field("CreateIndex", &mut self.create_index)?;
        fields.field("ModifyIndex", &mut self.modify_index)
    }
}

impl Message for SessionServiceCheck {
    fn fields(&mut self, fields: &mut FieldVisitor<'_>) -> Option<()> {
        fields.field("ID", &mut self.id)?;
        fields.field("Namespace", &mut self.namespace)
    }
}
