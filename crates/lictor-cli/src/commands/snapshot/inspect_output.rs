//! Formats the output of `snapshot inspect` in Consul's layout.

use lictor_archive::{RecordStats, SnapshotStats};
use serde_json::{Value, json};

use crate::commands::table_output::{self, WIDE_GAP};

/// Formats the statistics as the lines of a table.
pub(super) fn pretty(snapshot: &SnapshotStats, with_keys: bool) -> Vec<String> {
    let meta = &snapshot.meta;
    let header = [
        ["ID".to_owned(), meta.id.clone()],
        ["Size".to_owned(), meta.size.to_string()],
        ["Index".to_owned(), meta.index.to_string()],
        ["Term".to_owned(), meta.term.to_string()],
        ["Version".to_owned(), meta.version.to_string()],
    ];
    let mut lines = indented_table(&header);
    lines.push(String::new());
    lines.extend(stats_table("Type", &snapshot.kinds));
    if with_keys {
        lines.push(String::new());
        lines.extend(stats_table("Key Name", &snapshot.keys));
    }
    lines
}

/// Formats the statistics as JSON.
pub(super) fn json(snapshot: &SnapshotStats, with_keys: bool) -> std::io::Result<String> {
    let meta = &snapshot.meta;
    let keys = if with_keys {
        stats(&snapshot.keys)
    } else {
        Value::Null
    };
    let report = json!({
        "Meta": {
            "ID": meta.id,
            "Size": meta.size,
            "Index": meta.index,
            "Term": meta.term,
            "Version": meta.version,
        },
        "Stats": stats(&snapshot.kinds),
        "StatsKV": keys,
        "TotalSize": total(&snapshot.kinds),
        "TotalSizeKV": total(&snapshot.keys),
    });
    let mut text = Vec::new();
    let layout = serde_json::ser::PrettyFormatter::with_indent(b"   ");
    let mut out = serde_json::Serializer::with_formatter(&mut text, layout);
    serde::Serialize::serialize(&report, &mut out)?;
    String::from_utf8(text).map_err(std::io::Error::other)
}

fn stats(stats: &[RecordStats]) -> Value {
    let stat = |stat: &RecordStats| json!({ "Name": stat.name, "Sum": stat.sum_bytes, "Count": stat.count });
    stats.iter().map(stat).collect()
}

fn total(stats: &[RecordStats]) -> u64 {
    stats.iter().map(|stat| stat.sum_bytes).sum()
}

fn stats_table(heading: &str, stats: &[RecordStats]) -> Vec<String> {
    let line = || ["----".to_owned(), "----".to_owned(), "----".to_owned()];
    let row = |stat: &RecordStats| {
        [
            stat.name.clone(),
            stat.count.to_string(),
            format_size(stat.sum_bytes),
        ]
    };
    let mut rows = vec![
        [heading.to_owned(), "Count".to_owned(), "Size".to_owned()],
        line(),
    ];
    rows.extend(stats.iter().map(row));
    rows.push(line());
    rows.push(["Total".to_owned(), String::new(), format_size(total(stats))]);
    indented_table(&rows)
}

/// Formats rows as a table that is indented by one space.
fn indented_table(rows: &[impl AsRef<[String]>]) -> Vec<String> {
    table_output::align_columns(rows, WIDE_GAP)
        .iter()
        .map(|line| format!(" {line}"))
        .collect()
}

/// Formats a size in the largest binary unit that fits, with at most one decimal place.
fn format_size(bytes: u64) -> String {
    const UNITS: [(u64, &str); 4] = [(1 << 40, "TB"), (1 << 30, "GB"), (1 << 20, "MB"), (1 << 10, "KB")];
    let Some((unit, name)) = UNITS.iter().find(|(unit, _)| bytes >= *unit) else {
        return format!("{bytes}B");
    };
    let tenths = (u128::from(bytes) * 10 + u128::from(*unit) / 2) / u128::from(*unit);
    match (tenths / 10, tenths % 10) {
        (whole, 0) => format!("{whole}{name}"),
        (whole, tenth) => format!("{whole}.{tenth}{name}"),
    }
}

#[cfg(test)]
mod tests {
    use lictor_archive::SnapshotMetadata;

    use super::*;

    fn stat(name: &str, count: u64, sum_bytes: u64) -> RecordStats {
        RecordStats {
            name: name.to_owned(),
            sum_bytes,
            count,
        }
    }

    fn sample_stats() -> SnapshotStats {
        let meta = SnapshotMetadata {
            size: 5912,
            ..SnapshotMetadata::new(29, 2, 1_795_275_395_425, Vec::new())
        };
        SnapshotStats {
            meta,
            kinds: vec![stat("Register", 8, 5634), stat("KVS", 3, 278)],
            keys: vec![stat("locks/l", 1, 201), stat("app", 2, 77)],
        }
    }

    #[test]
    fn table_layout_matches_consul() {
        let expected = " ID           2-29-1795275395425
 Size         5912
 Index        29
 Term         2
 Version      2

 Type          Count      Size
 ----          ----       ----
 Register      8          5.5KB
 KVS           3          278B
 ----          ----       ----
 Total                    5.8KB

 Key Name      Count      Size
 ----          ----       ----
 locks/l       1          201B
 app           2          77B
 ----          ----       ----
 Total                    278B";

        assert_eq!(pretty(&sample_stats(), true).join("\n"), expected);
    }

    #[test]
    fn json_fields_match_consul() {
        let text = json(&sample_stats(), false).expect("failed to format JSON");

        assert!(
            text.starts_with("{\n   \"Meta\": {\n      \"ID\": \"2-29-1795275395425\",\n"),
            "{text}"
        );
        let value: Value = serde_json::from_str(&text).expect("the output should be valid JSON");
        assert_eq!(
            value["Stats"][1],
            json!({ "Name": "KVS", "Sum": 278, "Count": 3 })
        );
        assert_eq!(
            (&value["StatsKV"], &value["TotalSizeKV"]),
            (&Value::Null, &json!(278))
        );
    }

    #[test]
    fn size_format_matches_consul() {
        for (bytes, expected) in [
            (0, "0B"),
            (1022, "1022B"),
            (1024, "1KB"),
            (1536, "1.5KB"),
            (10_297, "10.1KB"),
            (1 << 20, "1MB"),
            (u64::MAX, "16777216TB"),
        ] {
            assert_eq!(format_size(bytes), expected);
        }
    }
}
