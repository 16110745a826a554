//! The error of templates.

/// The reason why an address template is invalid or could not be evaluated.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct TemplateError(pub(crate) String);
