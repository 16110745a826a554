//! The filter language of list endpoints: `?filter=ServiceName == "web" and "v2" in ServiceTags`.
//!
//! ```text
//! text ──parse──> Expression ──compile against a row type's fields──> Filter ──matches(row)──> bool
//! ```
//!
//! Expressions are untrusted input, so there are limits on nesting ([`MAX_DEPTH`]), the number of comparisons
//! ([`MAX_COMPARISONS`]), the number of regular expressions ([`MAX_REGEXES`]) and their compiled size
//! ([`MAX_REGEX_BYTES`]).

mod compile;
mod expression;
pub(crate) mod fields;
mod parse;
mod row;
#[cfg(test)]
mod tests;

pub(crate) use compile::compile_regex;
pub(crate) use row::{Field, FieldType, Row, Value};

use crate::response::error::ApiError;

/// Maximum nesting depth of parentheses and `not`.
pub(crate) const MAX_DEPTH: usize = 64;
/// Maximum number of comparisons in one expression.
pub(crate) const MAX_COMPARISONS: usize = 1000;
/// Maximum number of `matches` comparisons in one expression.
pub(crate) const MAX_REGEXES: usize = 16;
/// Total size budget of an expression's compiled regular expressions, in bytes. It also bounds compile time.
pub(crate) const MAX_REGEX_BYTES: usize = 2 << 20;

/// An invalid filter expression. The message is returned to the client.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub(crate) struct FilterError {
    message: String,
    is_costly: bool,
}

/// Consul's prefix for errors in a filter expression.
const ERROR_PREFIX: &str = "Failed to create boolean expression evaluator: ";

impl FilterError {
    /// Returns the message without Consul's prefix, for callers that add their own.
    pub(crate) fn reason(&self) -> &str {
        self.message.strip_prefix(ERROR_PREFIX).unwrap_or(&self.message)
    }
}

impl From<FilterError> for ApiError {
    /// Maps an invalid expression to 500, as Consul does. Exceeding the regex size budget, which Consul does
    /// not have, maps to 400.
    fn from(error: FilterError) -> Self {
        if error.is_costly {
            Self::bad_request(error.message)
        } else {
            Self::internal(error.message)
        }
    }
}

/// When to report a comparison that is invalid for the row type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Validate {
    /// Before any row is evaluated, as Consul's catalog and health lists do.
    Always,
    /// When evaluation of a row reaches it, as Consul's agent check list does. Without rows there is no
    /// error.
    PerRow,
}

/// A filter expression compiled for one row type.
#[derive(Debug, Clone)]
pub(crate) struct Filter {
    node: Option<compile::Node>,
}

impl Filter {
    /// Parses and compiles an expression for rows with the given fields. An empty expression matches every
    /// row.
    ///
    /// # Errors
    ///
    /// Returns an error if the expression has a syntax error or exceeds a limit. With [`Validate::Always`],
    /// also if a comparison is invalid for `fields`.
    pub(crate) fn new(text: &str, fields: &'static [Field], validate: Validate) -> Result<Self, FilterError> {
        if text.is_empty() {
            return Ok(Self { node: None });
        }
        let invalid = |message: String| FilterError {
            is_costly: message.contains(compile::TOO_COSTLY),
            message: format!("{ERROR_PREFIX}{message}"),
        };
        let expression = parse::parse(text).map_err(invalid)?;
        let node = compile::compile(&expression, fields);
        match (validate, node.first_error()) {
            (Validate::Always, Some(error)) => Err(invalid(error.to_owned())),
            _ => Ok(Self { node: Some(node) }),
        }
    }

    /// Returns whether the row matches the filter.
    ///
    /// # Errors
    ///
    /// With [`Validate::PerRow`], returns an error if evaluation reaches an invalid comparison.
    pub(crate) fn matches(&self, row: &dyn Row) -> Result<bool, FilterError> {
        match &self.node {
            None => Ok(true),
            Some(node) => node.eval(row).map_err(|error| FilterError {
                message: error.to_owned(),
                is_costly: false,
            }),
        }
    }
}
