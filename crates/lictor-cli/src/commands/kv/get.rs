//! Implements `kv get`.
use std::io::{self, Write as _};

use lictor_client::ApiRequest;
use serde_json::Value;

use super::{
    CommandError, CommandResult, KvEntry, Ui, history, missing_key, optional_argument, strip_leading_slash,
};
use crate::args::OutputFormat;
use crate::args::kv::GetArgs;
use crate::commands::{print_json, query_failed};

pub(super) async fn run(args: GetArgs, ui: &mut Ui<'_>) -> CommandResult {
    let key = strip_leading_slash(optional_argument(&args.key)?.unwrap_or_default());
    let (keys_only, recursive) = (args.keys.unwrap_or(false), args.recurse.unwrap_or(false));
    if key.is_empty() && !keys_only && !recursive {
        return Err(missing_key());
    }
    let client = ui.client(&args.client)?;
    let path = format!("kv/{key}");
    let request = ApiRequest::get(&path);
    let detailed = args.detailed.unwrap_or(false);
    // `-keys -detailed` needs `-recurse`. Without it, the listing includes prefixes, which have no metadata.
    let lists_details = keys_only && recursive && detailed;
    let request = match (keys_only && !lists_details, recursive) {
        (true, recurse) if recurse || args.separator.is_empty() => request.with("keys", ""),
        (true, _) => request.with("keys", "").with("separator", &args.separator),
        (false, true) => request.with("recurse", ""),
        (false, false) => request,
    };
    let is_json = args.format == OutputFormat::Json;
    let has_entries = !keys_only || lists_details;
    let request = request
        .with_optional("explain", ((is_json || detailed) && has_entries).then_some(""))
        .with_optional("novalue", (is_json && lists_details).then_some(""));
    let response = match args.at {
        Some(index) => history::read(&client, request.with("at", index.to_string())).await?,
        None => client.send(request).await.map_err(query_failed)?,
    };
    if is_json {
        let elements: Vec<Value> = history::elements(&response)?;
        if keys_only || recursive {
            return print_json(ui, &elements);
        }
        return print_json(ui, elements.first().ok_or_else(|| not_found(key, args.at))?);
    }
    if !has_entries {
        let keys: Vec<String> = history::elements(&response)?;
        return Ok(keys.iter().try_for_each(|key| ui.line(key))?);
    }
    let entries: Vec<KvEntry> = history::elements(&response)?;
    let printer = EntryPrinter {
        detailed,
        has_values: !keys_only,
        base64: args.base64.unwrap_or(false),
    };
    if recursive {
        return printer.print_entries(&entries, ui);
    }
    printer.print_entry(entries.first().ok_or_else(|| not_found(key, args.at))?, ui)
}

fn not_found(key: &str, at: Option<u64>) -> CommandError {
    match at {
        None => CommandError::error(format_args!("No key exists at: {key}")),
        Some(index) => CommandError::error(format_args!("Key {key} did not exist at index {index}")),
    }
}

struct EntryPrinter {
    detailed: bool,
    has_values: bool,
    base64: bool,
}

impl EntryPrinter {
    fn value(&self, entry: &KvEntry) -> Vec<u8> {
        if self.base64 {
            entry.base64().into_bytes()
        } else {
            entry.value.to_vec()
        }
    }

    fn print_entry(&self, entry: &KvEntry, ui: &mut Ui<'_>) -> CommandResult {
        let value = self.value(entry);
        if self.detailed {
            print_details(entry, Some(&value), ui)?;
        } else {
            ui.out.write_all(&value)?;
            ui.line("")?;
        }
        Ok(())
    }

    fn print_entries(&self, entries: &[KvEntry], ui: &mut Ui<'_>) -> CommandResult {
        for (position, entry) in entries.iter().enumerate() {
            let value = self.value(entry);
            if self.detailed {
                if position > 0 {
                    ui.line("")?;
                }
                print_details(entry, self.has_values.then_some(&value), ui)?;
            } else {
                write!(ui.out, "{}:", entry.key)?;
                ui.out.write_all(&value)?;
                ui.line("")?;
            }
        }
        Ok(())
    }
}

/// Width of the label column in `-detailed` output.
const LABEL_WIDTH: usize = 17;

fn print_details(entry: &KvEntry, value: Option<&Vec<u8>>, ui: &mut Ui<'_>) -> io::Result<()> {
    let session = entry.session.as_deref().unwrap_or("-");
    for (name, field) in [
        ("CreateIndex", &entry.create_index.to_string()),
        ("Flags", &entry.flags.to_string()),
        ("Key", &entry.key),
        ("LockIndex", &entry.lock_index.to_string()),
        ("ModifyIndex", &entry.modify_index.to_string()),
    ] {
        ui.line(format_args!("{name:LABEL_WIDTH$}{field}"))?;
    }
    ui.line(format_args!("{:LABEL_WIDTH$}{session}", "Session"))?;
    if let Some(token) = entry.fencing_token {
        ui.line(format_args!("{:LABEL_WIDTH$}{token}", "FencingToken"))?;
    }
    if let Some(ttl) = &entry.ttl {
        ui.line(format_args!("{:LABEL_WIDTH$}{ttl}", "TTL"))?;
    }
    // Like Consul, print an empty line in place of an omitted value.
    let Some(value) = value else { return ui.line("") };
    if value.is_empty() {
        return ui.line("Value");
    }
    write!(ui.out, "{:LABEL_WIDTH$}", "Value")?;
    ui.out.write_all(value)?;
    ui.line("")
}
