//! The errors of templates and of lookups.

use std::fmt::Display;

/// The reason why an address template is invalid or could not be evaluated.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct TemplateError(pub(crate) String);

/// The reason why a name or a provider returned no addresses. The message contains no credentials.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct LookupError(pub(crate) String);

/// Adds the failed operation to the cause of a failure.
pub(crate) trait Context<T> {
    /// Converts the error to `failed to OPERATION: CAUSE`.
    fn failed_to(self, operation: impl Display) -> Result<T, LookupError>;
}

impl<T, E: Display> Context<T> for Result<T, E> {
    fn failed_to(self, operation: impl Display) -> Result<T, LookupError> {
        self.map_err(|cause| LookupError(format!("failed to {operation}: {cause}")))
    }
}
