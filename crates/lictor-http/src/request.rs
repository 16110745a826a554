//! Request parsing and authorization, and the state that all requests share.

pub(crate) mod acl;
pub(crate) mod api_options;
pub(crate) mod api_state;
pub(crate) mod audit;
pub(crate) mod body;
pub(crate) mod cache_control;
pub(crate) mod context;
pub(crate) mod cors;
pub(crate) mod datacenters;
pub(crate) mod effects;
pub(crate) mod enterprise_params;
pub(crate) mod form_body;
pub(crate) mod key_glob;
pub(crate) mod kv_extensions;
pub(crate) mod limits;
pub(crate) mod origin_check;
pub(crate) mod path;
pub(crate) mod position;
pub(crate) mod primary_datacenter;
pub(crate) mod query_string;
pub(crate) mod rate_limit;
pub(crate) mod read_options;
pub(crate) mod response_cache;
pub(crate) mod route;
