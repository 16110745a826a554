//! The schema of the state: the list of tables, with the primary key and secondary indexes of each.
//!
//! To add a table, add a line to `tables!`, define its row in `command.proto`, and implement [`Keyed`] for
//! the row.

use std::sync::Arc;

use bytes::Bytes;
use lictor_proto::SessionId;
use lictor_proto::v1::{
    AclAuthMethodRow, AclBindingRuleRow, AclPolicyRow, AclRoleRow, AclStagedRow, AclTokenRow, CheckRow,
    FairLockEntryRow, InvalidatedSessionRow, KvRetentionRow, KvTtlRow, LockDelayRow, LockWaiterRow, NodeRow,
    PreparedQueryRow, ServiceRow, SessionRow,
};

use crate::composite_key::{Key, fold_name, queue_entry_key};
use crate::indexed_table::{Keyed, SecondaryIndex};
use crate::kv_and_catalog_tables::CRITICAL;
use crate::row::{IndexedKey, KvRow};
use crate::row_codec::{Stored, corrupt_row};
use crate::{CodecError, HistoryRow, Loader, RetentionRule, State, ValueLoader};

/// Declares the tables, in the order of [`State::dump`]. Each line has:
///
/// * the variant and its row type;
/// * the table's number in snapshots and its name on disk, which must never change;
/// * the path of the table's field in [`State`];
/// * optionally, the function that loads a row, if a plain insert is not enough.
macro_rules! tables {
    ($($(#[doc = $doc:literal])+ $table:ident($row:ty): $number:literal, $name:literal,
        $($place:ident).+ $(, $load:path)?;)+) => {
        /// A table of the state, as stored in checkpoints and snapshots.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Table {
            $($(#[doc = $doc])+ $table,)+
            /// The metadata table. Its single `MetaRow` holds the applied index and the membership, and is
            /// written by `lictor-store`.
            Meta,
        }

        /// A row of any table.
        #[derive(Debug, Clone)]
        pub enum TableRow {
            $($(#[doc = $doc])+ $table($row),)+
        }

        impl Table {
            const COUNT: usize = [$($number),+].len();

            /// The tables that a snapshot contains, in the order of [`State::dump`].
            pub(crate) const STATE_TABLES: [Self; Self::COUNT] = [$(Self::$table),+];

            /// All tables, including the meta table.
            pub const ALL: [Self; Self::COUNT + 1] = [$(Self::$table,)+ Self::Meta];

            /// Returns the table's name on disk, which never changes.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$table => $name,)+
                    Self::Meta => "meta",
                }
            }

            /// Returns the table's number in snapshots, which is non-zero and never changes.
            pub(crate) fn number(self) -> u32 {
                match self {
                    $(Self::$table => $number,)+
                    Self::Meta => 9,
                }
            }
        }

        impl TableRow {
            /// Returns the table that the row belongs to.
            pub fn table(&self) -> Table {
                match self {
                    $(Self::$table(_) => Table::$table,)+
                }
            }

            /// Returns the row's key in [`Self::table`].
            pub fn key_bytes(&self) -> Bytes {
                match self {
                    $(Self::$table(row) => row.key_bytes(),)+
                }
            }

            /// Returns the KV row that this row is or contains, if any.
            pub fn kv_row(&self) -> Option<&KvRow> {
                match self {
                    $(Self::$table(row) => row.kv_row(),)+
                }
            }

            /// Returns the row's encoded value for the checkpoint, in which a stub stands for a value that is in the
            /// value store.
            pub fn value_bytes(&self) -> Vec<u8> {
                match self {
                    $(Self::$table(row) => row.value_bytes(),)+
                }
            }

            /// Returns the length of [`Self::value_bytes`] without encoding the row.
            pub fn value_len(&self) -> usize {
                match self {
                    $(Self::$table(row) => row.value_len(),)+
                }
            }

            /// Decodes a stored row. `values` takes its value if that is large.
            ///
            /// # Errors
            ///
            /// Returns [`CodecError::Corrupt`] if the value is not valid for the table,
            /// [`CodecError::KeyMismatch`] if the key does not match the row, and [`CodecError::Value`] if `values` fails.
            pub fn decode(table: Table, key: &[u8], value: &[u8], values: &ValueLoader) -> Result<Self, CodecError> {
                match table {
                    $(Table::$table => Stored::decode(table, key, value, values).map(Self::$table),)+
                    Table::Meta => Err(corrupt_row(table, "a row of the metadata table cannot be decoded as a row of a state machine table")),
                }
            }
        }

        impl State {
            /// Returns all rows, ordered by table as in [`Table::ALL`] and then by key. Equal states return
            /// equal rows.
            pub fn dump(&self) -> impl Iterator<Item = TableRow> + '_ {
                std::iter::empty()$(.chain(self.$($place).+.stored().map(TableRow::$table)))+
            }
        }

        impl Loader {
            /// Adds a row and returns whether it arrived in key order.
            pub(crate) fn add(&mut self, row: TableRow) -> bool {
                match row {
                    $(TableRow::$table(row) => tables!(@load self, row, $($place).+ $(, $load)?),)+
                }
            }
        }
    };
    (@load $loader:ident, $row:ident, $($place:ident).+, $load:path) => { $load($loader, $row) };
    (@load $loader:ident, $row:ident, $($place:ident).+) => { $loader.state.$($place).+.add(&$row).is_none() };
}

tables! {
    /// KV entries.
    Kv(KvRow): 1, "kv", kv.rows, Loader::add_kv;
    /// Tombstones: a deleted key and the index of its deletion.
    KvTomb(IndexedKey): 2, "kv_tomb", kv.tombstones, Loader::add_tombstone;
    /// Prefix tombstones: a recursively deleted prefix and the index of its deletion.
    KvTree(IndexedKey): 3, "kv_tree", kv.prefix_tombstones, Loader::add_prefix_tombstone;
    /// Sessions, keyed by ID.
    Session(Arc<SessionRow>): 4, "session", sessions;
    /// Active lock-delays, keyed by KV key.
    LockDelay(Arc<LockDelayRow>): 5, "lock_delay", kv.lock_delays;
    /// Catalog nodes, keyed by name.
    Node(Arc<NodeRow>): 6, "node", catalog.nodes;
    /// Service instances, keyed by node and service ID.
    Service(Arc<ServiceRow>): 7, "service", catalog.services;
    /// Health checks, keyed by node and check ID.
    Check(Arc<CheckRow>): 8, "check", catalog.checks;
    /// The queue entries of fair locks (etcd-style FIFO locks with a TTL).
    Queue(Arc<FairLockEntryRow>): 10, "queue", fair_locks.entries;
    /// Fair locks (etcd-style FIFO locks) with an empty queue: the lock name and the index at which it
    /// emptied.
    QueueFree(IndexedKey): 11, "queue_free", fair_locks.idle, Loader::add_idle_fair_lock;
    /// The TTLs of KV entries.
    KvTtl(Arc<KvTtlRow>): 12, "kv_ttl", kv.ttls;
    /// The boundaries of deletion marks: a key, and the highest index of a reaped tombstone from there up to
    /// the next boundary.
    KvMark(IndexedKey): 13, "kv_mark", kv.marks, Loader::add_mark;
    /// Prepared queries, keyed by ID.
    PreparedQuery(Arc<PreparedQueryRow>): 60, "prepared_query", queries;
    /// The waiters in KV lock queues.
    LockWait(Arc<LockWaiterRow>): 61, "lock_wait", kv.lock_waiters;
    /// ACL tokens, keyed by accessor ID.
    AclToken(Arc<AclTokenRow>): 80, "acl_token", acl.tokens;
    /// ACL policies, keyed by ID.
    AclPolicy(Arc<AclPolicyRow>): 81, "acl_policy", acl.policies;
    /// ACL roles, keyed by ID.
    AclRole(Arc<AclRoleRow>): 82, "acl_role", acl.roles;
    /// ACL auth methods, keyed by name.
    AclAuthMethod(Arc<AclAuthMethodRow>): 83, "acl_auth_method", acl.methods;
    /// ACL binding rules, keyed by ID.
    AclBindingRule(Arc<AclBindingRuleRow>): 84, "acl_binding_rule", acl.bindings;
    /// The staged batches of an incomplete ACL replication, keyed by number. On disk they use RocksDB's default column family:
    /// after a rollback, release 0.1.0 would refuse a checkpoint with an unknown column family, even an empty one.
    AclStaged(Arc<AclStagedRow>): 85, "default", acl.staged;
    /// Invalidated sessions that still have locks to release, keyed by ID.
    InvalidatedSession(Arc<InvalidatedSessionRow>): 90, "invalidated_session", kv.invalidated_sessions;
    /// Retention rules, keyed by prefix.
    KvRetention(RetentionRule): 100, "kv_retention", history.rules, Loader::add_retention_rule;
    /// The rows that changes have replaced, keyed by retention rule, index and KV key.
    KvHistory(HistoryRow): 101, "kv_history", history.rows, Loader::add_history_row;
}

/// The position of each secondary index within its table. See [`Keyed::index_keys`].
pub(crate) const SESSIONS_BY_NODE: usize = 0;
pub(crate) const SESSIONS_BY_CHECK: usize = 1;
pub(crate) const NODES_BY_ID: usize = 0;
pub(crate) const NODES_OF_AGENTS: usize = 1;
pub(crate) const NODES_BY_META: usize = 2;
pub(crate) const NODES_WITH_UNINDEXED_META: usize = 3;
/// Has only the nodes with a dot in their name.
pub(crate) const NODES_BY_DOMAIN: usize = 4;
pub(crate) const SERVICES_BY_NAME: usize = 0;
pub(crate) const SERVICES_BY_TAGS: usize = 1;
pub(crate) const CHECKS_BY_SERVICE: usize = 0;
pub(crate) const CHECKS_BY_SERVICE_NAME: usize = 1;
/// Has only the checks that are not passing.
pub(crate) const CHECKS_BY_STATUS: usize = 2;
pub(crate) const CHECKS_OF_FAILED_NODES: usize = 3;
pub(crate) const QUERIES_BY_NAME: usize = 0;
pub(crate) const QUERIES_BY_SESSION: usize = 1;
pub(crate) const QUEUE_ROWS_BY_REQUEST: usize = 0;
pub(crate) const ENTRIES_BY_VALUE: usize = 1;
pub(crate) const WAITERS_BY_SESSION: usize = 1;
pub(crate) const WAITERS_BY_POSITION: usize = 2;
pub(crate) const TOKENS_BY_SECRET: usize = 0;
pub(crate) const TOKENS_BY_METHOD: usize = 1;
pub(crate) const TOKENS_BY_EXPIRY: usize = 2;
pub(crate) const ACL_BY_NAME: usize = 0;
pub(crate) const BINDINGS_BY_METHOD: usize = 0;

/// The index list of a table that has no secondary indexes.
type NoIndexes<T> = [SecondaryIndex<T>; 0];

const ID_BYTES: usize = size_of::<SessionId>();

/// The status of a healthy check.
pub(crate) const PASSING: &str = "passing";
/// The ID of the check that reports whether a node is alive.
pub(crate) const SERF_HEALTH: &str = "serfHealth";
/// Each key of [`NODES_BY_META`] repeats the node's name. These limits on the number of pairs and on the length of the name
/// keep a small registration from filling the memory.
const INDEXED_META_MAX: (usize, usize) = (66, 256);

impl Keyed for SessionRow {
    type Indexes = [SecondaryIndex<Self>; 2];
    const KEY_BYTES: Option<usize> = Some(ID_BYTES);

    fn key(&self) -> Key {
        Key::bytes(&self.id)
    }

    fn index_keys(&self, each: &mut dyn FnMut(usize, Key)) {
        each(SESSIONS_BY_NODE, Key::name(&self.node).and_bytes(&self.id));
        for check in crate::kv_and_catalog_tables::bound_checks(self) {
            each(
                SESSIONS_BY_CHECK,
                Key::name(&self.node).and_name(check).and_bytes(&self.id),
            );
        }
    }

    fn item_count(&self) -> usize {
        crate::kv_and_catalog_tables::bound_checks(self).count()
    }
}

impl Keyed for InvalidatedSessionRow {
    type Indexes = NoIndexes<Self>;
    const KEY_BYTES: Option<usize> = Some(ID_BYTES);

    fn key(&self) -> Key {
        Key::bytes(&self.id)
    }

    fn index_keys(&self, _: &mut dyn FnMut(usize, Key)) {}
}

impl Keyed for LockDelayRow {
    type Indexes = NoIndexes<Self>;

    fn key(&self) -> Key {
        Key::bytes(&self.key)
    }

    fn index_keys(&self, _: &mut dyn FnMut(usize, Key)) {}
}

impl Keyed for KvTtlRow {
    type Indexes = NoIndexes<Self>;

    fn key(&self) -> Key {
        Key::bytes(&self.key)
    }

    fn index_keys(&self, _: &mut dyn FnMut(usize, Key)) {}
}

impl Keyed for KvRetentionRow {
    type Indexes = NoIndexes<Self>;

    fn key(&self) -> Key {
        Key::bytes(&self.prefix)
    }

    fn index_keys(&self, _: &mut dyn FnMut(usize, Key)) {}
}

/// Returns the labels of `name` in lower case, from the last to the first. Those of `a.b` start with those of `b`.
pub(crate) fn domain_key(name: &str) -> Key {
    name.rsplit('.').fold(Key::default(), Key::and_name)
}

impl Keyed for NodeRow {
    type Indexes = [SecondaryIndex<Self>; 5];

    fn key(&self) -> Key {
        Key::name(&self.node)
    }

    fn index_keys(&self, each: &mut dyn FnMut(usize, Key)) {
        if !self.id.is_empty() {
            each(NODES_BY_ID, Key::name(&self.id));
        }
        if self.client.is_some() {
            each(NODES_OF_AGENTS, self.key());
        }
        if self.node.contains('.') {
            each(NODES_BY_DOMAIN, domain_key(&self.node));
        }
        if self.meta.len() > INDEXED_META_MAX.0 || self.node.len() > INDEXED_META_MAX.1 {
            return each(NODES_WITH_UNINDEXED_META, self.key());
        }
        for (key, value) in &self.meta {
            let pair = Key::exact(key.as_bytes()).and_name_bytes(value.as_bytes());
            each(NODES_BY_META, pair.and_name(&self.node));
        }
    }

    fn item_count(&self) -> usize {
        self.tagged_addresses.len() + self.meta.len()
    }
}

/// Returns the common prefix, in [`SERVICES_BY_TAGS`], of the instances that have the name and the tags of `row`.
pub(crate) fn service_tags_key(row: &ServiceRow) -> Key {
    let name = Key::exact(row.service.as_bytes()).and_bytes(&(row.tags.len() as u64).to_be_bytes());
    row.tags
        .iter()
        .fold(name, |key, tag| key.and_name_bytes(tag.as_bytes()))
}

impl Keyed for ServiceRow {
    type Indexes = [SecondaryIndex<Self>; 2];

    fn key(&self) -> Key {
        Key::name(&self.node).and_name(&self.id)
    }

    fn index_keys(&self, each: &mut dyn FnMut(usize, Key)) {
        let key = Key::name(&self.service).and_name(&self.node).and_name(&self.id);
        each(SERVICES_BY_NAME, key);
        each(SERVICES_BY_TAGS, service_tags_key(self).and_bytes(&self.key()));
    }

    fn item_count(&self) -> usize {
        self.tags.len() + self.tagged_addresses.len() + self.meta.len()
    }
}

impl Keyed for CheckRow {
    type Indexes = [SecondaryIndex<Self>; 4];

    fn key(&self) -> Key {
        Key::name(&self.node).and_name(&self.check_id)
    }

    fn index_keys(&self, each: &mut dyn FnMut(usize, Key)) {
        let key = Key::name(&self.node)
            .and_name(&self.service_id)
            .and_name(&self.check_id);
        each(CHECKS_BY_SERVICE, key);
        if !self.service_name.is_empty() {
            let key = Key::name(&self.service_name).and_name(&self.node);
            each(CHECKS_BY_SERVICE_NAME, key.and_name(&self.check_id));
        }
        if self.status != PASSING {
            each(
                CHECKS_BY_STATUS,
                Key::exact(self.status.as_bytes()).and_bytes(&self.key()),
            );
        }
        if self.status == CRITICAL && self.check_id.eq_ignore_ascii_case(SERF_HEALTH) {
            each(CHECKS_OF_FAILED_NODES, Key::name(&self.node));
        }
    }

    fn item_count(&self) -> usize {
        self.service_tags.len()
    }
}

impl Keyed for PreparedQueryRow {
    type Indexes = [SecondaryIndex<Self>; 2];
    const KEY_BYTES: Option<usize> = Some(ID_BYTES);

    fn key(&self) -> Key {
        Key::bytes(&self.id)
    }

    fn index_keys(&self, each: &mut dyn FnMut(usize, Key)) {
        // A template is indexed even if its name is empty, in which case it matches every name.
        if self.is_template || !self.name.is_empty() {
            each(QUERIES_BY_NAME, Key::bytes(&fold_name(&self.name)));
        }
        if let Some(session) = SessionId::parse(&self.session) {
            each(QUERIES_BY_SESSION, Key::session(session).and_bytes(&self.id));
        }
    }
}

impl Keyed for FairLockEntryRow {
    type Indexes = [SecondaryIndex<Self>; 2];

    fn key(&self) -> Key {
        queue_entry_key(&self.name, self.index)
    }

    fn index_keys(&self, each: &mut dyn FnMut(usize, Key)) {
        each(
            QUEUE_ROWS_BY_REQUEST,
            Key::exact(&self.name).and_bytes(&self.request_id),
        );
        if let Some(value) = &self.value {
            each(ENTRIES_BY_VALUE, Key::exact(&self.name).and_bytes(value));
        }
    }
}

impl Keyed for LockWaiterRow {
    type Indexes = [SecondaryIndex<Self>; 3];

    fn key(&self) -> Key {
        queue_entry_key(&self.key, self.index)
    }

    fn index_keys(&self, each: &mut dyn FnMut(usize, Key)) {
        each(
            QUEUE_ROWS_BY_REQUEST,
            Key::exact(&self.key).and_bytes(&self.request_id),
        );
        each(
            WAITERS_BY_POSITION,
            queue_entry_key(&self.key, self.position).and_bytes(&self.index.to_be_bytes()),
        );
        if let Some(session) = SessionId::parse(&self.session) {
            let waiter_key = queue_entry_key(&self.key, self.index);
            each(WAITERS_BY_SESSION, Key::session(session).and_bytes(&waiter_key));
        }
    }
}

impl Keyed for AclTokenRow {
    type Indexes = [SecondaryIndex<Self>; 3];
    const KEY_BYTES: Option<usize> = Some(ID_BYTES);

    fn key(&self) -> Key {
        Key::bytes(&self.accessor)
    }

    fn index_keys(&self, each: &mut dyn FnMut(usize, Key)) {
        each(TOKENS_BY_SECRET, crate::acl::secret_key(&self.secret));
        if !self.auth_method.is_empty() {
            each(
                TOKENS_BY_METHOD,
                Key::name(&self.auth_method).and_bytes(&self.accessor),
            );
        }
        if self.expires_ns != 0 {
            each(
                TOKENS_BY_EXPIRY,
                Key::index(self.expires_ns).and_bytes(&self.accessor),
            );
        }
    }

    fn item_count(&self) -> usize {
        let identities = self.service_identities.len() + self.node_identities.len();
        self.policies.len() + self.roles.len() + identities + self.templates.len()
    }
}

impl Keyed for AclPolicyRow {
    type Indexes = [SecondaryIndex<Self>; 1];
    const KEY_BYTES: Option<usize> = Some(ID_BYTES);

    fn key(&self) -> Key {
        Key::bytes(&self.id)
    }

    fn index_keys(&self, each: &mut dyn FnMut(usize, Key)) {
        each(ACL_BY_NAME, Key::name(&self.name));
    }
}

impl Keyed for AclRoleRow {
    type Indexes = [SecondaryIndex<Self>; 1];
    const KEY_BYTES: Option<usize> = Some(ID_BYTES);

    fn key(&self) -> Key {
        Key::bytes(&self.id)
    }

    fn index_keys(&self, each: &mut dyn FnMut(usize, Key)) {
        each(ACL_BY_NAME, Key::name(&self.name));
    }

    fn item_count(&self) -> usize {
        let identities = self.service_identities.len() + self.node_identities.len();
        self.policies.len() + identities + self.templates.len()
    }
}

impl Keyed for AclAuthMethodRow {
    type Indexes = NoIndexes<Self>;

    fn key(&self) -> Key {
        Key::name(&self.name)
    }

    fn index_keys(&self, _: &mut dyn FnMut(usize, Key)) {}
}

impl Keyed for AclBindingRuleRow {
    type Indexes = [SecondaryIndex<Self>; 1];
    const KEY_BYTES: Option<usize> = Some(ID_BYTES);

    fn key(&self) -> Key {
        Key::bytes(&self.id)
    }

    fn index_keys(&self, each: &mut dyn FnMut(usize, Key)) {
        each(
            BINDINGS_BY_METHOD,
            Key::name(&self.auth_method).and_bytes(&self.id),
        );
    }
}

impl Keyed for AclStagedRow {
    type Indexes = NoIndexes<Self>;

    fn key(&self) -> Key {
        Key::index(self.batch.into())
    }

    fn index_keys(&self, _: &mut dyn FnMut(usize, Key)) {}
}
