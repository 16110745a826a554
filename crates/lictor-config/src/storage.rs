//! Resolves the `storage` settings.

use lictor_proto::settings::ScrubSettings;

use crate::merged_config::MergedConfig;
use crate::resolve_settings::Result;
use crate::runtime_config::StorageSettings;

/// Upper bound for all sizes.
const MAX_BYTES: usize = 1 << 40;

pub(crate) fn resolve_storage(merged: &MergedConfig) -> Result<StorageSettings> {
    const CACHE: &str = "storage.value_cache_bytes";
    Ok(StorageSettings {
        large_value_min_bytes: merged.number("storage.large_value_min_bytes", (1, MAX_BYTES))?,
        value_cache_bytes: merged
            .int(CACHE)
            .map(|_| merged.number(CACHE, (0, MAX_BYTES)))
            .transpose()?,
        scrub: ScrubSettings {
            bytes_per_second: merged.number("storage.scrub_bytes_per_second", (0, MAX_BYTES as u64))?,
            interval: merged.duration("storage.scrub_interval")?,
        },
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Map, Value, json};

    use super::*;

    fn resolve(storage: Value) -> Result<(usize, Option<usize>)> {
        let merged = MergedConfig::new(Map::from_iter([("storage".to_owned(), storage)]));
        resolve_storage(&merged).map(|storage| (storage.large_value_min_bytes, storage.value_cache_bytes))
    }

    #[test]
    fn threshold_is_positive_and_the_cache_may_be_empty() {
        assert_eq!(resolve(json!({})).unwrap(), (4096, None));
        let lowest = json!({"large_value_min_bytes": 1, "value_cache_bytes": 0});
        assert_eq!(resolve(lowest).unwrap(), (1, Some(0)));
        assert!(resolve(json!({"large_value_min_bytes": 0})).is_err());
        assert!(resolve(json!({"value_cache_bytes": -1})).is_err());
    }
}
