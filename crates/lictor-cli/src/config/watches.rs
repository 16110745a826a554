//! Parses the `watches` key into the same arguments that `lictor watch` takes.

use std::time::Duration;

use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use hyper::{Method, Uri};
use serde_json::Value;

use super::parse_duration;
use crate::args::client::ClientArgs;
use crate::args::watch::WatchArgs;
use crate::client::webhook::Webhook;
use crate::commands::watch::build_query;

const WEBHOOK_TIMEOUT: Duration = Duration::from_secs(10);

/// A watch defined in the configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct WatchConfig {
    /// The data to watch and the command to run.
    pub(crate) args: WatchArgs,
    /// The HTTP handler to notify instead of running a command.
    pub(crate) webhook: Option<Webhook>,
}

impl WatchConfig {
    /// Parses a watch definition that has been checked against the schema.
    ///
    /// # Errors
    ///
    /// Returns a message that describes the invalid setting.
    pub(super) fn parse(value: &Value) -> Result<Self, String> {
        let text = |name: &str| value[name].as_str().unwrap_or_default().to_owned();
        let non_empty = |name: &str| Some(text(name)).filter(|text| !text.is_empty());
        let texts = |name: &str| {
            let texts = value[name].as_array().into_iter().flatten();
            texts
                .filter_map(|text| text.as_str().map(str::to_owned))
                .collect::<Vec<_>>()
        };
        let (program, shell_command) = (texts("args"), non_empty("handler"));
        let args = WatchArgs {
            kind: text("type"),
            key: text("key"),
            prefix: text("prefix"),
            service: text("service"),
            tag: texts("tag"),
            passingonly: value["passingonly"]
                .as_bool()
                .map(|is_on| is_on.to_string())
                .unwrap_or_default(),
            state: text("state"),
            name: text("name"),
            filter: text("filter"),
            shell: Some(shell_command.is_some()),
            child: program.iter().cloned().chain(shell_command.clone()).collect(),
            client: ClientArgs {
                token: non_empty("token"),
                datacenter: non_empty("datacenter"),
                stale: value["stale"].as_bool(),
                ..ClientArgs::default()
            },
        };
        build_query(&args)?;
        let webhook = match (&*text("handler_type"), args.child.is_empty()) {
            ("http", true) => Some(parse_webhook(&value["http_handler_config"])?),
            ("" | "script", false) if program.is_empty() || shell_command.is_none() => None,
            ("" | "script" | "http", _) => {
                return Err(
                    "specify exactly one of args, handler, or handler_type = \"http\" with \
                     http_handler_config"
                        .to_owned(),
                );
            }
            (other, _) => {
                return Err(format!(
                    "handler_type: invalid value {other:?}; expected \"script\" or \"http\""
                ));
            }
        };
        Ok(Self { args, webhook })
    }
}

fn parse_webhook(value: &Value) -> Result<Webhook, String> {
    let text = |name: &str| value[name].as_str().filter(|text| !text.is_empty());
    let url = text("path").unwrap_or_default();
    let uri = url
        .parse()
        .ok()
        .filter(|uri: &Uri| uri.authority().is_some() && uri.scheme().is_some());
    let mut headers = HeaderMap::new();
    for (name, values) in value["header"].as_object().into_iter().flatten() {
        for value in values.as_array().into_iter().flatten().filter_map(Value::as_str) {
            let (Ok(name), Ok(value)) = (HeaderName::try_from(name), HeaderValue::try_from(value)) else {
                return Err(format!(
                    "http_handler_config.header: invalid name or value of HTTP header {name:?}"
                ));
            };
            headers.append(name, value);
        }
    }
    let method = text("method").unwrap_or("POST");
    Ok(Webhook {
        url: uri.ok_or_else(|| {
            format!("http_handler_config.path: {url:?} is not an absolute URL such as \"https://host/hook\"")
        })?,
        method: Method::try_from(method)
            .map_err(|_| format!("http_handler_config.method: {method:?} is not a valid HTTP method"))?,
        headers,
        timeout: text("timeout").map_or(Ok(WEBHOOK_TIMEOUT), parse_duration)?,
        skip_verify: value["tls_skip_verify"].as_bool().unwrap_or(false),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn watch_handler_is_program_shell_command_or_http() {
        let read = |value: Value| WatchConfig::parse(&value);

        let program = read(json!({"type": "key", "key": "a", "args": ["sh", "-c", "x"]}))
            .expect("configuration should be valid");
        assert_eq!((program.args.shell, program.args.child.len()), (Some(false), 3));
        let shell_command =
            read(json!({"type": "service", "service": "a", "passingonly": true, "handler": "cat >> f"}));
        assert_eq!(
            shell_command.expect("configuration should be valid").args.shell,
            Some(true)
        );
        let webhook = json!({"type": "nodes", "handler_type": "http",
            "http_handler_config": {"path": "https://h:1/a?b", "header": {"X-A": ["1", "2"]}, "timeout": "3s"}});
        let webhook = read(webhook)
            .expect("configuration should be valid")
            .webhook
            .expect("watch should have an HTTP handler");
        assert_eq!(
            (webhook.method, webhook.headers.len(), webhook.timeout),
            (Method::POST, 2, Duration::from_secs(3))
        );
    }

    #[test]
    fn invalid_watch_is_rejected() {
        for (value, expected) in [
            (json!({"args": ["x"]}), "Watch type must be specified"),
            (json!({"type": "key", "args": ["x"]}), "Must specify a single key"),
            (json!({"type": "nodes"}), "specify exactly one of args, handler"),
            (
                json!({"type": "nodes", "args": ["x"], "handler": "x"}),
                "specify exactly one of args, handler",
            ),
            (
                json!({"type": "nodes", "handler_type": "mail", "args": ["x"]}),
                "handler_type: invalid value \"mail\"",
            ),
            (
                json!({"type": "nodes", "handler_type": "http"}),
                "http_handler_config.path: \"\"",
            ),
        ] {
            let error = WatchConfig::parse(&value).expect_err(expected);
            assert!(error.starts_with(expected), "{error}");
        }
    }
}
