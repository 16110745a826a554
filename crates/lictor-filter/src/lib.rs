//! The filter expression language of list endpoints and of binding rule selectors, for example
//! `ServiceName == "web" and "v2" in ServiceTags`.
//!
//! ```text
//! text ──parse──> Expression ──compile against a row type's fields──> Filter ──matches(row)──> bool
//! ```
//!
//! A row type declares its [`Field`]s and implements [`Row`]. [`catalog`] does so for the rows of the catalog.
//!
//! Expressions are untrusted input, so there are limits on nesting ([`MAX_DEPTH`]), the number of comparisons
//! ([`MAX_COMPARISONS`]), the number of regular expressions ([`MAX_REGEXES`]) and their compiled size
//! ([`MAX_REGEX_BYTES`]).

pub mod catalog;
mod compile;
mod expression;
mod go_regex;
mod parse;
mod row_fields;
#[cfg(test)]
mod tests;

pub use compile::{RegexError, compile_regex};
pub use row_fields::{Field, FieldType, Row, Value};

/// Maximum nesting depth of parentheses and `not`.
pub const MAX_DEPTH: usize = 64;
/// Maximum number of comparisons in one expression.
pub const MAX_COMPARISONS: usize = 1000;
/// Maximum number of `matches` comparisons in one expression.
pub const MAX_REGEXES: usize = 16;
/// Total size budget of an expression's compiled regular expressions, in bytes. It also bounds compile time.
pub const MAX_REGEX_BYTES: usize = 2 << 20;

/// Consul's prefix for errors in a filter expression.
const ERROR_PREFIX: &str = "Failed to create boolean expression evaluator: ";

/// An invalid filter expression. The message is meant for the client.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FilterError {
    /// The expression has a syntax error, exceeds a limit of the parser, or is invalid for the row type.
    #[error("{ERROR_PREFIX}{0}")]
    Invalid(String),
    /// The compiled regular expressions exceed [`MAX_REGEX_BYTES`].
    #[error("{ERROR_PREFIX}{0}")]
    TooCostly(String),
    /// Evaluating a row reached a comparison that is invalid for the row's fields. Occurs only with
    /// [`Validate::PerRow`].
    #[error("{0}")]
    Evaluation(String),
}

impl FilterError {
    /// Returns the message without Consul's prefix, for callers that add their own.
    pub fn reason(&self) -> &str {
        let (Self::Invalid(reason) | Self::TooCostly(reason) | Self::Evaluation(reason)) = self;
        reason
    }
}

/// Selects when a filter reports an invalid comparison, such as one that names an unknown field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Validate {
    /// Reports an invalid comparison when the filter is compiled, as Consul's catalog and health lists do.
    Always,
    /// Reports an invalid comparison only when the evaluation of a row reaches it, as Consul's agent check
    /// list does. An empty list therefore causes no error.
    PerRow,
}

/// A filter expression compiled for one row type.
#[derive(Debug, Clone)]
pub struct Filter {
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
    pub fn new(text: &str, fields: &'static [Field], validate: Validate) -> Result<Self, FilterError> {
        if text.is_empty() {
            return Ok(Self { node: None });
        }
        let invalid = |reason: String| {
            if reason.contains(compile::TOO_COSTLY) {
                FilterError::TooCostly(reason)
            } else {
                FilterError::Invalid(reason)
            }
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
    #[inline]
    pub fn matches(&self, row: &dyn Row) -> Result<bool, FilterError> {
        match &self.node {
            None => Ok(true),
            Some(node) => node
                .eval(row)
                .map_err(|error| FilterError::Evaluation(error.to_owned())),
        }
    }
}
