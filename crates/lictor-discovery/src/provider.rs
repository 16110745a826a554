//! Cloud auto-join: entries of the form `provider=NAME KEY=VALUE ...`.

mod aws;
mod kubeconfig;
mod kubernetes;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::SocketAddr;

use lictor_outbound::{Environment, LookupError};

use crate::go_string::split_quoted;

/// Maximum number of pages of one listing.
const PAGES_MAX: usize = 100;

type Result<T> = std::result::Result<T, LookupError>;

fn fail<T>(message: impl Into<String>) -> Result<T> {
    Err(LookupError(message.into()))
}

/// Returns whether a join address consists of a provider's settings, which may be secret. No host name contains `=`,
/// so a misspelled entry is not logged as a name either.
pub fn is_provider_entry(entry: &str) -> bool {
    entry.contains('=')
}

/// The settings of a supported provider. The type has no `Debug`, because they may be secret.
pub(crate) struct Provider(BTreeMap<String, String>);

impl Provider {
    /// Parses space-separated `KEY=VALUE` pairs. A key or value that contains a space or `=` must be a quoted Go
    /// string.
    ///
    /// An error gives a position instead of a key, because the supposed key may be the rest of an unquoted secret.
    pub(crate) fn parse(entry: &str) -> Result<Self> {
        let (mut settings, mut rest) = (BTreeMap::new(), entry.trim());
        while !rest.is_empty() {
            let position = settings.len() + 1;
            let pair = split_word(rest).and_then(|(key, rest)| {
                let (value, rest) = split_word(rest.strip_prefix('=')?.trim_start())?;
                (!rest.starts_with('=')).then_some((key, value, rest))
            });
            let Some((key, value, after)) = pair else {
                return fail(format!(
                    "setting {position} is not KEY=VALUE; put a value that contains a space or = in double quotes"
                ));
            };
            if settings.insert(key, value).is_some() {
                return fail(format!("setting {position} repeats an earlier key"));
            }
            rest = after;
        }
        let provider = Self(settings);
        match provider.name() {
            "aws" | "k8s" => Ok(provider),
            name => fail(format!(
                "unknown provider {name:?}; the supported providers are aws and k8s"
            )),
        }
    }

    pub(crate) fn name(&self) -> &str {
        self.get("provider").unwrap_or_default()
    }

    /// Returns a setting, unless it is empty.
    fn get(&self, key: &str) -> Option<&str> {
        self.0
            .get(key)
            .map(String::as_str)
            .filter(|value| !value.is_empty())
    }

    /// Asks the provider's API for the addresses. The caller must apply a timeout.
    pub(crate) async fn addresses(
        &self,
        environment: &Environment,
        default_port: u16,
    ) -> Result<Vec<SocketAddr>> {
        if self.name() == "k8s" {
            return kubernetes::addresses(self, environment, default_port).await;
        }
        let found = aws::addresses(self, environment).await?;
        Ok(found
            .into_iter()
            .map(|ip| SocketAddr::new(ip, default_port))
            .collect())
    }
}

/// Splits a key or a value, and the spaces after it, from the start of `text`.
fn split_word(text: &str) -> Option<(String, &str)> {
    let (word, rest) = if text.starts_with('"') {
        split_quoted(text)?
    } else {
        let end = text.find([' ', '=']).unwrap_or(text.len());
        let (word, rest) = text.split_at(Some(end).filter(|end| *end > 0)?);
        (word.trim().to_owned(), rest)
    };
    Some((word, rest.trim_start()))
}

/// Returns a JSON string, or an empty one for any other value.
fn text(value: &serde_json::Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Returns the elements of a JSON array, or none for any other value.
fn elements(value: &serde_json::Value) -> std::slice::Iter<'_, serde_json::Value> {
    value.as_array().map_or(&[][..], Vec::as_slice).iter()
}
