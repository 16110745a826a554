//! Implements `keyring`, which lists, installs, activates and removes encryption keys.

use std::collections::BTreeMap;

use lictor_client::ApiRequest;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{CommandError, CommandResult, Ui, decode, print_json};
use crate::args::OutputFormat;
use crate::args::operator::KeyringArgs;

const RELAY_FACTOR_MAX: i64 = 5;

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct KeyringResponse {
    #[serde(rename = "WAN")]
    wan: bool,
    datacenter: String,
    keys: Option<BTreeMap<String, u64>>,
    primary_keys: Option<BTreeMap<String, u64>>,
    num_nodes: u64,
}

pub(crate) async fn run(args: &KeyringArgs, ui: &mut Ui<'_>) -> CommandResult {
    let lists = args.list == Some(true);
    let lists_primary = args.list_primary == Some(true);
    let keys = [&args.install, &args.make_primary, &args.remove];
    let actions = keys.iter().filter(|key| !key.is_empty()).count();
    match actions + usize::from(lists) + usize::from(lists_primary) {
        0 => {
            return Err(CommandError(
                "One of -install, -list, -list-primary, -remove or -use is required".to_owned(),
            ));
        }
        1 => {}
        _ => return Err(CommandError("Only a single action is allowed".to_owned())),
    }
    if !(0..=RELAY_FACTOR_MAX).contains(&args.relay_factor) {
        return Err(CommandError(format!(
            "Error parsing relay factor: Relay factor must be in range: [0, {RELAY_FACTOR_MAX}]"
        )));
    }
    let local_only = args.local_only == Some(true);
    if local_only && actions > 0 {
        return Err(CommandError(
            "Error validating local-only: local-only can only be set for list requests".to_owned(),
        ));
    }
    if lists || lists_primary {
        return list(args, lists_primary, ui).await;
    }
    let body = |key: &str| json!({"Key": key}).to_string();
    let (action, request) = if !args.install.is_empty() {
        (
            "Installing new",
            ApiRequest::post("operator/keyring").with_body(body(&args.install)),
        )
    } else if !args.make_primary.is_empty() {
        (
            "Changing primary",
            ApiRequest::put("operator/keyring", body(&args.make_primary)),
        )
    } else {
        (
            "Removing",
            ApiRequest::delete("operator/keyring").with_body(body(&args.remove)),
        )
    };
    ui.flush_line(format_args!("==> {action} gossip encryption key..."))?;
    let factor = args.relay_factor.to_string();
    let sent = ui
        .local_client(&args.client)
        .await?
        .send(request.with("relay-factor", factor))
        .await;
    sent.map_err(|error| CommandError(format!("error: {error}")))?;
    Ok(())
}

async fn list(args: &KeyringArgs, primary: bool, ui: &mut Ui<'_>) -> CommandResult {
    let is_json = args.format == OutputFormat::Json;
    if !is_json {
        let qualifier = if primary { "primary " } else { "" };
        ui.flush_line(format_args!(
            "==> Gathering installed {qualifier}encryption keys..."
        ))?;
    }
    let request = ApiRequest::get("operator/keyring")
        .with("relay-factor", args.relay_factor.to_string())
        .with_optional("local-only", args.local_only.map(|local| local.to_string()));
    let rings: Result<Value, _> = ui.local_client(&args.client).await?.fetch(request).await;
    let rings = rings.map_err(|error| CommandError(format!("error: {error}")))?;
    if is_json {
        return print_json(ui, &rings);
    }
    for ring in decode::<Vec<KeyringResponse>>(&rings)? {
        let pool = if ring.wan {
            "WAN".to_owned()
        } else {
            format!("{} (LAN)", ring.datacenter)
        };
        ui.line(format_args!("\n{pool}:"))?;
        let keys = if primary { ring.primary_keys } else { ring.keys };
        for (key, nodes) in keys.unwrap_or_default() {
            ui.line(format_args!("  {key} [{nodes}/{}]", ring.num_nodes))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::run;

    const RINGS: &str = r#"[
        {"WAN":true,"Datacenter":"dc1","Segment":"","Keys":{"a=":1,"b=":1},"PrimaryKeys":{"b=":1},"NumNodes":1},
        {"WAN":false,"Datacenter":"dc1","Segment":"","Keys":{"a=":1,"b=":2},"PrimaryKeys":{"b=":2},"NumNodes":2}]"#;

    #[test]
    fn keys_are_listed_with_node_counts() {
        let result = run("lictor keyring -list", "", &[(200, RINGS)]);
        assert_eq!(result.requests, ["GET /v1/operator/keyring?relay-factor=0"]);
        assert_eq!(
            result.out,
            "==> Gathering installed encryption keys...\n\nWAN:\n  a= [1/1]\n  b= [1/1]\n\ndc1 (LAN):\n  a= [1/2]\n  b= [2/2]\n"
        );

        let result = run("lictor keyring -list-primary -local-only", "", &[(200, RINGS)]);
        assert_eq!(
            result.requests,
            ["GET /v1/operator/keyring?relay-factor=0&local-only=true"]
        );
        assert_eq!(
            result.out,
            "==> Gathering installed primary encryption keys...\n\nWAN:\n  b= [1/1]\n\ndc1 (LAN):\n  b= [2/2]\n"
        );
    }

    #[test]
    fn keys_are_installed_used_and_removed() {
        let request_and_output = |line: &str| {
            let result = run(line, "", &[(200, "")]);
            assert_eq!(result.failure, None);
            (result.requests[0].clone(), result.out)
        };
        assert_eq!(
            request_and_output("lictor keyring -install k"),
            (
                r#"POST /v1/operator/keyring?relay-factor=0 {"Key":"k"}"#.to_owned(),
                "==> Installing new gossip encryption key...\n".to_owned()
            )
        );
        assert_eq!(
            request_and_output("lictor keyring -use=k"),
            (
                r#"PUT /v1/operator/keyring?relay-factor=0 {"Key":"k"}"#.to_owned(),
                "==> Changing primary gossip encryption key...\n".to_owned()
            )
        );
        assert_eq!(
            request_and_output("lictor keyring -remove k -relay-factor=2"),
            (
                r#"DELETE /v1/operator/keyring?relay-factor=2 {"Key":"k"}"#.to_owned(),
                "==> Removing gossip encryption key...\n".to_owned()
            )
        );
    }

    #[test]
    fn invalid_flags_are_rejected_before_any_request() {
        for (line, expected) in [
            ("lictor keyring -list -use=x", "Only a single action is allowed"),
            (
                "lictor keyring -list -relay-factor=9",
                "Error parsing relay factor: Relay factor must be in range: [0, 5]",
            ),
            (
                "lictor keyring -use=x -local-only",
                "Error validating local-only: local-only can only be set for list requests",
            ),
        ] {
            let result = run(line, "", &[]);
            assert_eq!(result.failure.as_deref(), Some(expected));
        }
        assert!(run("lictor keyring", "", &[]).failure.is_some());
    }

    #[test]
    fn server_error_is_printed() {
        let result = run("lictor keyring -use=x", "", &[(500, "no")]);

        assert_eq!(
            result.failure.as_deref(),
            Some("error: Unexpected response code: 500 (no)")
        );
    }
}
