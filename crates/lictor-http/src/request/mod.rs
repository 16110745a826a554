//! Request parsing and authorization, and the state that all requests share.

pub(crate) mod acl;
pub(crate) mod audit;
pub(crate) mod body;
pub(crate) mod coordinates;
pub(crate) mod cors;
pub(crate) mod ctx;
pub(crate) mod extras;
pub(crate) mod filter;
pub(crate) mod form;
pub(crate) mod glob;
pub(crate) mod metrics;
pub(crate) mod path;
pub(crate) mod query;
pub(crate) mod rate;
pub(crate) mod rendered;
pub(crate) mod scope;
pub(crate) mod shared;
pub(crate) mod strangers;
