//! Implements `kv put`.
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use lictor_client::ApiRequest;
use lictor_proto::go_compat;

use super::{CommandError, CommandResult, Ui, missing_key};
use crate::args::kv::PutArgs;
use crate::args::units::format_duration;
use crate::commands::session::endings;

/// The kind of write that `kv put` performs. If several of `-cas`, `-acquire` and `-release` are set, the
/// first in that order wins, as in Consul.
enum PutMode {
    Cas,
    Acquire,
    Release,
    Plain,
}

pub(super) async fn run(args: PutArgs, ui: &mut Ui<'_>) -> CommandResult {
    let (key, value) = match args.key_and_value.as_slice() {
        [] => return Err(missing_key()),
        [key] => (key.as_str(), ""),
        [key, value] => (key.as_str(), value.as_str()),
        more => {
            let count = more.len();
            return Err(CommandError::error(format_args!(
                "Too many arguments (expected 1 or 2, got {count})"
            )));
        }
    };
    let (acquire, release) = (args.acquire.unwrap_or(false), args.release.unwrap_or(false));
    if (acquire || release) && args.session.is_empty() {
        return Err(CommandError::error(
            "Missing -session (required with -acquire and -release)",
        ));
    }
    if (acquire || release) && args.ttl.is_some() {
        return Err(CommandError::error(
            "Cannot specify -ttl with -acquire or -release",
        ));
    }
    if key.starts_with('/') {
        let reason = format_args!("Invalid key. Key must not begin with a '/': {key}");
        return Err(CommandError::error(format_args!("Failed writing data: {reason}")));
    }
    let value = value_bytes(value, args.base64.unwrap_or(false), ui)?;
    let mode = match (args.cas.unwrap_or(false), acquire, release) {
        (true, _, _) => PutMode::Cas,
        (false, true, _) => PutMode::Acquire,
        (false, false, true) => PutMode::Release,
        (false, false, false) => PutMode::Plain,
    };

    let client = ui.client(&args.client)?;
    let path = format!("kv/{key}");
    let mut request = ApiRequest::put(&path, value).with_optional("ttl", args.ttl.map(format_duration));
    if args.flags != 0 {
        request = request.with("flags", args.flags.to_string());
    }
    request = match mode {
        PutMode::Cas => request.with("cas", args.modify_index.to_string()),
        PutMode::Acquire => request.with("acquire", &args.session).with("explain", ""),
        PutMode::Release => request.with("release", &args.session),
        PutMode::Plain => request,
    };
    let response = match client.send(request).await {
        Ok(response) => response,
        Err(error) => {
            let error = CommandError::error(format_args!("Failed writing data: {error}"));
            if !error.0.contains("invalid session") {
                return Err(error);
            }
            return Err(error.because(endings::find_reason(&client, &args.session).await));
        }
    };
    let succeeded = response.is_true();
    match (mode, succeeded) {
        (PutMode::Acquire, true) => ui.line(format_args!("Success! Lock acquired on: {key}"))?,
        (PutMode::Release, true) => ui.line(format_args!("Success! Lock released on: {key}"))?,
        (PutMode::Cas | PutMode::Plain, true) => ui.line(format_args!("Success! Data written to: {key}"))?,
        (mode, false) => {
            let error = rejection_error(&mode, key, args.modify_index);
            return Err(error.because(response.explain_refusal()));
        }
    }
    Ok(())
}

fn rejection_error(mode: &PutMode, key: &str, index: u64) -> CommandError {
    match mode {
        PutMode::Cas if index == 0 => CommandError::error(format_args!(
            "Did not write to {key}: CAS performed with index=0 and key already exists."
        )),
        PutMode::Cas => CommandError::error(format_args!("Did not write to {key}: CAS failed")),
        PutMode::Acquire => CommandError::error("Did not acquire lock"),
        PutMode::Release => CommandError::error("Did not release lock"),
        PutMode::Plain => CommandError::error(format_args!("Did not write to {key}")),
    }
}

fn value_bytes(argument: &str, base64: bool, ui: &mut Ui<'_>) -> Result<Vec<u8>, CommandError> {
    let bytes = ui.read_data_arg(argument)?;
    if !base64 {
        return Ok(bytes);
    }
    go_compat::decode_base64(&String::from_utf8_lossy(&bytes), |text| STANDARD.decode(text))
        .map_err(|error| CommandError::error(format_args!("Cannot base 64 decode data: {error}")))
}
