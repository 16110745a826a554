//! Parses the `watches` key. A watch takes the same parameters as `lictor watch`.

mod query;

use std::time::Duration;

use http::header::{HeaderMap, HeaderName, HeaderValue};
use http::{Method, Uri};
use lictor_client::EndpointOptions;
use lictor_outbound::Webhook;
use serde_json::Value;

pub use self::query::{ResponseKind, WatchParams, WatchParamsError, WatchQuery, build_query};
use crate::parse_duration;

const WEBHOOK_TIMEOUT: Duration = Duration::from_secs(10);

/// A watch defined in the configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WatchConfig {
    /// The watch type, for log messages.
    pub kind: String,
    /// The blocking query that the watch repeats to detect changes.
    pub query: WatchQuery,
    /// The token, datacenter and consistency mode of the requests. The agent adds its own address.
    pub endpoint: EndpointOptions,
    /// The command or HTTP endpoint that is invoked with each new result of the query.
    pub handler: WatchHandler,
}

/// The command or HTTP endpoint that a watch invokes when the watched data changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WatchHandler {
    /// A command that receives the result on standard input.
    Command(HandlerCommand),
    /// A URL that receives the result in a request body.
    Http(Box<Webhook>),
}

/// The command that a watch runs on each change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HandlerCommand {
    /// The program and its arguments.
    pub argv: Vec<String>,
    /// Whether the arguments are joined and passed to the user's shell.
    pub shell: bool,
}

impl WatchConfig {
    /// Parses a watch definition that has been checked against the schema.
    pub(crate) fn parse(value: &Value) -> Result<Self, String> {
        let text = |name: &str| value[name].as_str().unwrap_or_default().to_owned();
        let non_empty = |name: &str| Some(text(name)).filter(|text| !text.is_empty());
        let texts = |name: &str| {
            let texts = value[name].as_array().into_iter().flatten();
            texts
                .filter_map(|text| text.as_str().map(str::to_owned))
                .collect::<Vec<_>>()
        };
        let (program, shell_command) = (texts("args"), non_empty("handler"));
        let params = WatchParams {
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
        };
        let query = build_query(&params).map_err(|error| error.to_string())?;
        let handler = match (&*text("handler_type"), program.is_empty(), shell_command) {
            ("http", true, None) => {
                WatchHandler::Http(Box::new(parse_webhook(&value["http_handler_config"])?))
            }
            ("" | "script", false, None) => WatchHandler::Command(HandlerCommand {
                argv: program,
                shell: false,
            }),
            ("" | "script", true, Some(command)) => WatchHandler::Command(HandlerCommand {
                argv: vec![command],
                shell: true,
            }),
            ("" | "script" | "http", ..) => {
                return Err(
                    "specify exactly one of args, handler, or handler_type = \"http\" with \
                     http_handler_config"
                        .to_owned(),
                );
            }
            (other, ..) => {
                return Err(format!(
                    "handler_type: invalid value {other:?}; expected \"script\" or \"http\""
                ));
            }
        };
        let endpoint = EndpointOptions {
            token: non_empty("token"),
            datacenter: non_empty("datacenter"),
            stale: value["stale"].as_bool().unwrap_or(false),
            ..EndpointOptions::default()
        };
        Ok(Self {
            kind: params.kind,
            query,
            endpoint,
            handler,
        })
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
        url: uri.ok_or("http_handler_config.path is not an absolute URL such as \"https://host/hook\"")?,
        method: Method::try_from(method)
            .map_err(|_| format!("http_handler_config.method: {method:?} is not a valid HTTP method"))?,
        headers,
        timeout: text("timeout")
            .map_or(Ok(WEBHOOK_TIMEOUT), parse_duration)
            .map_err(|error| error.to_string())?,
        skip_verify: value["tls_skip_verify"].as_bool().unwrap_or(false),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn watch_handler_is_program_shell_command_or_http() {
        let read = |value: Value| {
            WatchConfig::parse(&value)
                .expect("configuration should be valid")
                .handler
        };
        let command = |argv: &[&str], shell| {
            let argv = argv.iter().map(|&arg| arg.to_owned()).collect();
            WatchHandler::Command(HandlerCommand { argv, shell })
        };

        let program = read(json!({"type": "key", "key": "a", "args": ["sh", "-c", "x"]}));
        assert_eq!(program, command(&["sh", "-c", "x"], false));
        let shell_command =
            read(json!({"type": "service", "service": "a", "passingonly": true, "handler": "cat >> f"}));
        assert_eq!(shell_command, command(&["cat >> f"], true));
        let webhook = json!({"type": "nodes", "handler_type": "http",
            "http_handler_config": {"path": "https://h:1/a?b", "header": {"X-A": ["1", "2"]}, "timeout": "3s"}});
        let WatchHandler::Http(webhook) = read(webhook) else {
            panic!("watch should have an HTTP handler");
        };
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
                "http_handler_config.path is not",
            ),
        ] {
            let error = WatchConfig::parse(&value).expect_err(expected);
            assert!(error.starts_with(expected), "{error}");
        }
    }
}
