//! Implements `kv delete`.
use std::fs::File;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};

use lictor_client::{ApiRequest, Client};

use super::{CommandError, CommandResult, Ui, missing_key, optional_argument, strip_leading_slash};
use crate::args::kv::DeleteArgs;

pub(super) async fn run(args: DeleteArgs, ui: &mut Ui<'_>) -> CommandResult {
    let key = strip_leading_slash(optional_argument(&args.key)?.unwrap_or_default());
    let (cas, recurse) = (args.cas.unwrap_or(false), args.recurse.unwrap_or(false));
    let usage_error = |text: &str| Err(CommandError(text.to_owned()));
    if key.is_empty() && !recurse {
        return Err(missing_key());
    }
    if !cas && args.modify_index != 0 {
        return usage_error("Cannot specify -modify-index without -cas!");
    }
    if cas && args.modify_index == 0 {
        return usage_error(
            "Cannot delete a key that does not exist. Provide a -modify-index greater than 0.",
        );
    }
    if cas && recurse {
        return usage_error("Cannot specify both -cas and -recurse!");
    }
    if args.nohistory == Some(true) && !recurse {
        return usage_error("Cannot specify -nohistory without -recurse!");
    }

    let client = ui.client(&args.client)?;
    if key.is_empty() && ui.input_is_terminal && !confirm_deleting_all(&client, ui)? {
        return Err(CommandError::error(
            "Did not delete any key, because the answer was not yes",
        ));
    }
    let path = format!("kv/{key}");
    let request = ApiRequest::delete(&path);
    let request = match (recurse, cas) {
        (true, _) => request.with("recurse", "").with_flag("nohistory", args.nohistory),
        (false, true) => request.with("cas", args.modify_index.to_string()),
        (false, false) => request,
    };
    let failed = |error| CommandError::error(format_args!("Did not delete {} {key}: {error}", noun(recurse)));
    let response = client.send(request).await.map_err(failed)?;
    if !response.is_true() {
        return Err(CommandError::error(format_args!(
            "Did not delete key {key}: CAS failed"
        )));
    }
    if recurse {
        ui.line(format_args!("Success! Deleted keys with prefix: {key}"))?;
    } else {
        ui.line(format_args!("Success! Deleted key: {key}"))?;
    }
    Ok(())
}

fn confirm_deleting_all(client: &Client, ui: &mut Ui<'_>) -> Result<bool, CommandError> {
    const ANSWER_MAX_BYTES: u64 = 4096;
    let question = format!(
        "No prefix was given. Delete ALL keys at {}? [y/N] ",
        client.address()
    );
    // Standard error may be redirected.
    match File::options().write(true).open("/dev/tty") {
        Ok(mut terminal) => terminal.write_all(question.as_bytes())?,
        Err(_) => ui.err.write_all(question.as_bytes())?,
    }
    let mut answer = String::new();
    let read = BufReader::new((&mut ui.input).take(ANSWER_MAX_BYTES)).read_line(&mut answer);
    Ok(read.is_ok() && ["y", "yes"].contains(&&*answer.trim().to_ascii_lowercase()))
}

fn noun(recurse: bool) -> &'static str {
    if recurse { "prefix" } else { "key" }
}
