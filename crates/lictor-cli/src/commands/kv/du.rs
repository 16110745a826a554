//! Implements `kv du`, which shows how many keys and bytes each prefix has.

use std::cmp::Reverse;

use bytesize::ByteSize;
use serde::{Deserialize, Serialize};

use super::{CommandResult, Ui, printable, strip_leading_slash};
use crate::args::OutputFormat;
use crate::args::kv::DuArgs;
use crate::commands::incomplete_results::{OutageReader, warn_about_acls};
use crate::commands::print_json;
use crate::commands::table_output::print_table;

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Usage {
    prefix: String,
    keys: u64,
    bytes: u64,
}

pub(super) async fn run(args: &DuArgs, ui: &mut Ui<'_>) -> CommandResult {
    let mut reader = OutageReader::connect(&args.client, ui).await?;
    let prefix = strip_leading_slash(args.prefix.as_deref().unwrap_or_default());
    let (path, depth) = (format!("kv-usage/{prefix}"), args.depth.to_string());
    let (mut prefixes, acls) = reader.list::<Usage>(&path, &[("depth", &depth)], ui).await?;
    let total = prefixes.pop().unwrap_or_else(|| Usage {
        prefix: prefix.to_owned(),
        ..Usage::default()
    });
    prefixes.sort_by_key(|usage| Reverse(usage.bytes));
    if args.format == OutputFormat::Json {
        prefixes.push(total);
        print_json(ui, &prefixes)?;
    } else {
        let mut rows = vec![["Prefix", "Keys", "Bytes", "Size"].map(str::to_owned)];
        rows.extend(prefixes.iter().map(|usage| row(&printable(&usage.prefix), usage)));
        rows.push(row("Total", &total));
        print_table(ui, &rows)?;
    }
    warn_about_acls(&reader.client, acls, ui).await
}

fn row(label: &str, usage: &Usage) -> [String; 4] {
    [
        label.to_owned(),
        usage.keys.to_string(),
        usage.bytes.to_string(),
        ByteSize(usage.bytes).to_string(),
    ]
}
