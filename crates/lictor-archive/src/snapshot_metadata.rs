//! The `meta.json` file of a snapshot, which has the same fields as Consul's.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};

/// Format version of Lictor snapshots. Consul rejects this unknown version. With version 1, Consul would try
/// to decode Lictor's records and exit at the first one.
pub(crate) const VERSION: i64 = 2;
/// Format version of Consul snapshots.
pub(crate) const CONSUL_VERSION: i64 = 1;

/// Snapshot metadata, as stored in `meta.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SnapshotMetadata {
    /// Format version: 2 for Lictor snapshots, 1 for Consul snapshots.
    pub version: i64,
    /// Snapshot ID in the form `TERM-INDEX-UNIX_MILLISECONDS`.
    #[serde(rename = "ID")]
    pub id: String,
    /// Index of the last applied Raft entry, as API clients see it in `X-Consul-Index`.
    pub index: u64,
    /// Term of the last applied Raft entry.
    pub term: u64,
    /// Server addresses as a Base64-encoded `MessagePack` list. Written only for tools that expect the field.
    pub peers: String,
    /// Raft configuration at the time of the snapshot.
    pub configuration: Configuration,
    /// Index at which `configuration` took effect.
    pub configuration_index: u64,
    /// Size of `state.bin` in bytes.
    pub size: i64,
}

/// Raft configuration of the cluster from which the snapshot was saved.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Configuration {
    /// All servers, including non-voters.
    pub servers: Vec<SnapshotServer>,
}

/// A server of the cluster from which the snapshot was saved. Ignored on restore.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SnapshotServer {
    /// 0 for a voter, 1 for a non-voter.
    pub suffrage: u8,
    /// Node ID.
    #[serde(rename = "ID")]
    pub id: String,
    /// Server address as `address:port`.
    pub address: String,
}

impl Default for SnapshotMetadata {
    fn default() -> Self {
        Self::new(0, 0, 0, Vec::new())
    }
}

impl SnapshotMetadata {
    /// Creates the metadata for a snapshot at `index` and `term`, saved at Unix time `now_ms` (in
    /// milliseconds).
    pub fn new(index: u64, term: u64, now_ms: u64, servers: Vec<SnapshotServer>) -> Self {
        Self {
            version: VERSION,
            id: format!("{term}-{index}-{now_ms}"),
            index,
            term,
            peers: STANDARD.encode(encode_string_list(
                servers.iter().map(|server| server.address.as_str()),
            )),
            configuration: Configuration { servers },
            configuration_index: 1,
            size: 0,
        }
    }
}

/// Encodes short strings as a `MessagePack` list.
fn encode_string_list<'a>(strings: impl ExactSizeIterator<Item = &'a str>) -> Vec<u8> {
    // Clusters are small, so use only `fixarray` and `fixstr`, and drop any address that does not fit.
    let (max_items, max_len) = (15, 31);
    let strings: Vec<_> = strings
        .filter(|text| text.len() <= max_len)
        .take(max_items)
        .collect();
    let mut bytes = vec![0x90 | u8::try_from(strings.len()).unwrap_or(0)];
    for text in strings {
        bytes.push(0xa0 | u8::try_from(text.len()).unwrap_or(0));
        bytes.extend_from_slice(text.as_bytes());
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_json_matches_consul_field_order() {
        let server = SnapshotServer {
            suffrage: 0,
            id: "n".to_owned(),
            address: "127.0.0.1:18913".to_owned(),
        };
        let meta = SnapshotMetadata {
            size: 10297,
            ..SnapshotMetadata::new(29, 2, 1_795_275_395_425, vec![server])
        };

        let expected = r#"{"Version":2,"ID":"2-29-1795275395425","Index":29,"Term":2,"Peers":"ka8xMjcuMC4wLjE6MTg5MTM=","Configuration":{"Servers":[{"Suffrage":0,"ID":"n","Address":"127.0.0.1:18913"}]},"ConfigurationIndex":1,"Size":10297}"#;
        assert_eq!(serde_json::to_string(&meta).unwrap(), expected);
        assert_eq!(serde_json::from_str::<SnapshotMetadata>(expected).unwrap(), meta);
    }
}
