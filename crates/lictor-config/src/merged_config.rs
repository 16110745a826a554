//! Typed access to the configuration after all files and flags are merged. Keys are looked up by their full
//! name, such as `ports.http`, and defaults come from the schema.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::{Map, Value};

use crate::duration::parse_duration;
use crate::error::ConfigError;
use crate::schema::{self, ValueKind};

/// The merged configuration sources with defaults applied. The types of all values have already been checked.
#[derive(Debug, Clone)]
pub(crate) struct MergedConfig(Map<String, Value>);

impl MergedConfig {
    pub(crate) fn new(merged: Map<String, Value>) -> Self {
        let mut config = Self(merged);
        for (name, key) in schema::leaves() {
            let Some(default) = key.default else { continue };
            let current = config.value(&name);
            // An empty string counts as unset.
            if current.is_none_or(|value| value == "") {
                let value = match key.kind {
                    ValueKind::Bool | ValueKind::Int | ValueKind::Number => {
                        serde_json::from_str(default).unwrap_or_default()
                    }
                    _ => Value::from(default),
                };
                schema::set(&mut config.0, &name, value);
            }
        }
        config
    }

    pub(crate) fn value(&self, name: &str) -> Option<&Value> {
        debug_assert!(
            schema::leaves().any(|(known, _)| known == name),
            "configuration key {name} is not in the schema"
        );
        let mut parts = name.split('.');
        let first = self.0.get(parts.next()?);
        parts.fold(first, |value, part| value?.get(part))
    }

    pub(crate) fn flag(&self, name: &str) -> Option<bool> {
        self.value(name)?.as_bool()
    }

    /// Returns the value of a boolean configuration key, or `false` if it is unset and has no default.
    pub(crate) fn is_enabled(&self, name: &str) -> bool {
        self.flag(name).unwrap_or(false)
    }

    pub(crate) fn int(&self, name: &str) -> Option<i64> {
        self.value(name)?.as_i64()
    }

    /// Returns a rate per second, or `None` for a negative value, which means unlimited.
    pub(crate) fn rate(&self, name: &str) -> Option<f64> {
        self.value(name)?.as_f64().filter(|rate| *rate >= 0.0)
    }

    /// Returns the value of a string configuration key, or `None` if it is unset or empty.
    pub(crate) fn text(&self, name: &str) -> Option<&str> {
        self.value(name)?.as_str().filter(|text| !text.is_empty())
    }

    pub(crate) fn path(&self, name: &str) -> Option<PathBuf> {
        self.text(name).map(PathBuf::from)
    }

    pub(crate) fn texts(&self, name: &str) -> Vec<String> {
        let list = self.list(name);
        list.iter().filter_map(Value::as_str).map(str::to_owned).collect()
    }

    pub(crate) fn map(&self, name: &str) -> BTreeMap<String, String> {
        let map = self.value(name).and_then(Value::as_object);
        let pairs = map.into_iter().flatten();
        pairs
            .filter_map(|(name, value)| Some((name.clone(), value.as_str()?.to_owned())))
            .collect()
    }

    pub(crate) fn list(&self, name: &str) -> Vec<Value> {
        self.value(name)
            .and_then(Value::as_array)
            .cloned()
            .unwrap_or_default()
    }

    /// Returns the value of a duration configuration key, or zero if it is unset and has no default.
    pub(crate) fn duration(&self, name: &str) -> Result<Duration, ConfigError> {
        let text = self.text(name).unwrap_or("0s");
        parse_duration(text).map_err(|error| ConfigError::Invalid(format!("{name}: {error}")))
    }

    /// Returns the value of an integer configuration key after checking that it is in `min..=max`. Returns
    /// zero if it is unset and has no default.
    pub(crate) fn number<N>(&self, name: &str, (min, max): (N, N)) -> Result<N, ConfigError>
    where
        N: TryFrom<i64> + PartialOrd + Display + Default,
    {
        let Some(value) = self.int(name) else {
            return Ok(N::default());
        };
        match N::try_from(value) {
            Ok(value) if value >= min && value <= max => Ok(value),
            _ => Err(ConfigError::Invalid(format!(
                "{name}: {value} is out of range; expected {min} to {max}"
            ))),
        }
    }
}
