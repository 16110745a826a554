//! The HTTP handlers, with one module per group of endpoints, and the route table that dispatches to them.

pub(crate) mod acl;
pub(crate) mod agent;
pub(crate) mod blocking_query;
pub(crate) mod catalog;
mod catalog_acl;
pub(crate) mod coordinate;
pub(crate) mod etcd_modules;
pub(crate) mod event;
pub(crate) mod event_stream;
pub(crate) mod health;
pub(crate) mod kv;
pub(crate) mod kv_retention;
pub(crate) mod kv_usage;
pub(crate) mod kv_watch;
mod lock_queue;
pub(crate) mod locks;
pub(crate) mod operator;
pub(crate) mod operator_usage;
pub(crate) mod prepared_query;
mod query_meta;
pub(crate) mod raft_kv_demo;
pub(crate) mod route_table;
pub(crate) mod session;
pub(crate) mod snapshot;
pub(crate) mod status;
pub(crate) mod txn;
pub(crate) mod web_ui;
