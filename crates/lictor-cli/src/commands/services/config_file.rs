//! Loads service definitions from configuration files and converts them to the HTTP API's format.

use std::path::PathBuf;

use lictor_config::ConfigSources;
use serde_json::{Map, Value};

use super::CommandError;

/// Returns the services defined in the given files and directories, in order.
pub(super) fn load_services(paths: &[PathBuf]) -> Result<Vec<Map<String, Value>>, CommandError> {
    let sources = ConfigSources {
        paths: paths.to_vec(),
        ..ConfigSources::default()
    };
    let found = sources
        .services()
        .map_err(|error| CommandError(format!("Error: {error}")))?;
    let objects = found.into_iter().filter_map(|service| match service {
        Value::Object(mut map) => {
            let checks = map.get_mut("Checks").and_then(Value::as_array_mut);
            for check in checks.into_iter().flatten().filter_map(Value::as_object_mut) {
                // In a service's checks, Consul's API accepts the ID only as `CheckID`.
                if let Some(id) = check.remove("ID") {
                    check.insert("CheckID".to_owned(), id);
                }
            }
            Some(map)
        }
        _ => None,
    });
    Ok(objects.collect())
}
