//! Service discovery queries, which the HTTP API and the DNS interface share: the healthy instances of a
//! service, and prepared queries. Each function reads one view of the state and does no I/O.

mod definition;
mod federation;
mod instances;
mod template;

use std::sync::Arc;

use lictor_proto::v1::PreparedQueryRow;
use lictor_state::State;
use uuid::Uuid;

pub use definition::{Definition, Dns, Failover, Service, Target, Template};
pub use federation::{FailoverResult, fail_over, node_for_wan, service_for_wan};
pub use instances::{CanRead, Instance, execute, find_node, put_near_first, readable_instances};
pub use template::check as check_template;

/// The reason why a name does not resolve to a prepared query.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ResolveError {
    /// No query has this ID or name, and no template matches the name.
    #[error("Query not found")]
    NotFound,
    /// The ID belongs to a template.
    #[error("prepared query templates can only be resolved up by name, not by ID")]
    TemplateById,
    /// The template cannot be rendered for this name.
    #[error("{0}")]
    Render(String),
}

/// Looks up a prepared query by ID or name, and renders it if it is a template.
///
/// # Errors
///
/// Returns a [`ResolveError`], whose text is Consul's.
pub fn resolve<'a>(
    state: &'a State,
    name: &str,
) -> Result<(&'a Arc<PreparedQueryRow>, Definition), ResolveError> {
    let id = Uuid::try_parse(name).ok().filter(|_| name.len() == 36);
    let by_id = id.and_then(|id| state.prepared_query(id.as_bytes()));
    if by_id.is_some_and(|row| row.is_template) {
        return Err(ResolveError::TemplateById);
    }
    let row = by_id
        .or_else(|| state.resolve_prepared_query(name))
        .ok_or(ResolveError::NotFound)?;
    let mut definition = Definition::from_row(row);
    if row.is_template {
        definition = template::render(row, &definition, name).map_err(ResolveError::Render)?;
    }
    Ok((row, definition))
}
