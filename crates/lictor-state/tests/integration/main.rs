//! Tests of the state machine, through the public API. They form one binary, which is compiled and linked once.

mod acl;
mod acl_replication;
mod catalog;
mod cluster_clock;
mod command_costs;
mod common;
mod deletion_marks;
mod fair_lock;
mod fencing;
mod history;
mod history_model;
mod kv_semantics;
mod kv_write_failure_reasons;
mod large_values;
mod lock_queue;
mod model;
mod restore;
mod session_migration;
mod ttl;
