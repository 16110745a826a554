//! Flags of the `agent` command. Each flag sets a configuration key, and the flags together form one
//! configuration source, like a file.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches, value_parser};
use lictor_config::schema::{self, Key, ValueKind};
use lictor_config::{ConfigFormat, ConfigSources};
use serde_json::{Map, Value, json};

/// The headings of the help, with the flags under each. The help omits the other flags, which have no effect.
const HELP_GROUPS: [(&str, &str); 9] = [
    (
        "Configuration",
        "dev config-file config-dir config-format hcl auto-reload-config data-dir pid-file ports-file",
    ),
    ("Node", "node node-id node-meta datacenter"),
    (
        "Cluster",
        "server bootstrap bootstrap-expect retry-join join retry-interval retry-max encrypt disable-keyring-file",
    ),
    (
        "Traffic between agents",
        "bind advertise server-port serf-lan-bind serf-lan-port",
    ),
    (
        "Other datacenters",
        "retry-join-wan join-wan retry-interval-wan retry-max-wan advertise-wan serf-wan-bind serf-wan-port",
    ),
    (
        "HTTP API and web UI",
        "client http-port https-port addr allow-write-http-from cors default-query-time max-query-time ui \
         ui-content-path",
    ),
    ("DNS", "dns-port domain alt-domain recursor"),
    (
        "Health checks",
        "enable-local-script-checks enable-script-checks check_output_max_size",
    ),
    (
        "Logging",
        "log-level log-json log-file log-rotate-bytes log-rotate-duration log-rotate-max-files syslog",
    ),
];

/// Orders the flags by [`HELP_GROUPS`], and sets their headings.
fn grouped(mut flags: Vec<Arg>) -> Vec<Arg> {
    let mut ordered = Vec::new();
    for (heading, names) in HELP_GROUPS {
        for name in names.split(' ') {
            let found = flags.extract_if(.., |flag| flag.get_id() == name);
            ordered.extend(found.map(|flag| flag.help_heading(heading)));
        }
    }
    ordered.extend(flags.into_iter().map(|flag| flag.hide(true)));
    ordered
}

/// Returns the configuration keys that have a flag, as (dotted name, key, flag name, value placeholder).
fn flags() -> impl Iterator<Item = (String, &'static Key, &'static str, &'static str)> {
    schema::leaves().filter_map(|(name, key)| key.flag.map(|(flag, value)| (name, key, flag, value)))
}

fn arg(key: &Key, flag: &'static str, value: &'static str) -> Arg {
    let arg = Arg::new(flag)
        .long(flag)
        .help(help(key.description))
        .value_name(value);
    match key.kind {
        ValueKind::Bool => arg.value_parser(value_parser!(bool)),
        ValueKind::Int => arg.value_parser(value_parser!(i64)),
        ValueKind::Texts | ValueKind::Map(_) => arg.action(ArgAction::Append),
        _ => arg,
    }
}

/// Converts a key's Markdown documentation into help text: removes links and backticks, and capitalizes the
/// first letter.
fn help(text: &str) -> String {
    let mut plain = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once('[') {
        let (link_text, after_text) = after.split_once("](").unwrap_or((after, ""));
        plain.extend([before, link_text]);
        rest = after_text.split_once(')').map_or("", |(_, rest)| rest);
    }
    plain.push_str(rest);
    let plain = plain.replace('`', "");
    let mut letters = plain.chars();
    let first = letters.next().into_iter().flat_map(char::to_uppercase);
    first.chain(letters.clone()).collect()
}

/// Returns the values of the specified flags as a tree of configuration keys.
fn flag_values(matches: &ArgMatches) -> Result<Map<String, Value>, clap::Error> {
    let mut all = Map::new();
    for (name, key, flag, _) in flags() {
        if !matches.contains_id(flag) {
            continue;
        }
        let texts = || matches.get_many::<String>(flag).into_iter().flatten();
        let value = match key.kind {
            ValueKind::Bool => json!(matches.get_one::<bool>(flag)),
            ValueKind::Int => json!(matches.get_one::<i64>(flag)),
            ValueKind::Texts => json!(texts().collect::<Vec<_>>()),
            ValueKind::Map(_) => {
                let pairs = texts().map(|pair| {
                    let (name, value) = pair.split_once(':').ok_or_else(|| {
                        let text = format!("-{flag}: expected KEY:VALUE, got {pair:?}");
                        clap::Error::raw(clap::error::ErrorKind::ValueValidation, text)
                    })?;
                    Ok::<_, clap::Error>((name.to_owned(), json!(value)))
                });
                Value::Object(pairs.collect::<Result<_, _>>()?)
            }
            _ => json!(matches.get_one::<String>(flag)),
        };
        schema::set(&mut all, &name, value);
    }
    Ok(all)
}

/// Arguments of the `agent` command: flags, and configuration files and directories in command-line order.
#[derive(Debug, Clone, Default)]
pub(crate) struct AgentArgs {
    dev: bool,
    flags: Map<String, Value>,
    paths: Vec<PathBuf>,
    format: Option<ConfigFormat>,
    fragments: Vec<String>,
}

impl AgentArgs {
    /// Converts the arguments into configuration sources.
    pub(crate) fn into_sources(self) -> ConfigSources {
        ConfigSources {
            dev: self.dev,
            flags: self.flags,
            environment: Map::new(),
            paths: self.paths,
            virtual_file: None,
            format: self.format,
            fragments: self.fragments,
            validators: None,
        }
    }
}

const DEV: &str = "dev";
const CONFIG_FILE: &str = "config-file";
const CONFIG_DIR: &str = "config-dir";
const FORMAT: &str = "config-format";
const FRAGMENT: &str = "hcl";

// Implemented by hand because the derive macro would lose the relative order of `-config-file` and
// `-config-dir`, and later paths override earlier ones.
impl FromArgMatches for AgentArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let all = |id: &str| -> Vec<(usize, PathBuf)> {
            let paths = matches
                .get_many::<OsString>(id)
                .into_iter()
                .flatten()
                .map(PathBuf::from);
            matches.indices_of(id).into_iter().flatten().zip(paths).collect()
        };
        // As in Consul, both flags accept both files and directories.
        let mut ordered: Vec<_> = all(CONFIG_FILE).into_iter().chain(all(CONFIG_DIR)).collect();
        ordered.sort_by_key(|(at, _)| *at);
        Ok(Self {
            dev: matches.get_one(DEV).copied().unwrap_or(false),
            flags: flag_values(matches)?,
            paths: ordered.into_iter().map(|(_, path)| path).collect(),
            format: matches.get_one::<ConfigFormat>(FORMAT).copied(),
            fragments: matches
                .get_many::<String>(FRAGMENT)
                .into_iter()
                .flatten()
                .cloned()
                .collect(),
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Args for AgentArgs {
    fn augment_args(command: Command) -> Command {
        let path = |id: &'static str, help: &'static str| {
            Arg::new(id)
                .long(id)
                .value_parser(clap::value_parser!(OsString))
                .action(ArgAction::Append)
                .value_name("PATH")
                .help(help)
        };
        let mut all = vec![
            Arg::new(DEV)
                .long(DEV)
                .value_parser(value_parser!(bool))
                .help("Development mode: run a single server on 127.0.0.1 without persisting data"),
            path(
                CONFIG_FILE,
                "Configuration file in JSON or HCL, detected by its extension; may be repeated, and \
                 later files override earlier ones",
            ),
            path(
                CONFIG_DIR,
                "Directory of configuration files, loaded in alphabetical order; may be repeated",
            ),
            Arg::new(FORMAT)
                .long(FORMAT)
                .value_name("FORMAT")
                .value_parser(clap::value_parser!(ConfigFormat))
                .help("Parse all configuration files in this format, regardless of their extensions"),
            Arg::new(FRAGMENT)
                .long(FRAGMENT)
                .action(ArgAction::Append)
                .value_name("TEXT")
                .help("HCL configuration fragment that overrides files and flags; may be repeated"),
        ];
        all.extend(flags().map(|(_, key, flag, value)| arg(key, flag, value)));
        command.args(grouped(all))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use super::*;

    /// The flags that `consul agent -h` lists in version 1.20.6, each with a sample value. The value is empty
    /// for boolean flags.
    const CONSUL_FLAGS: &[(&str, &str)] = &[
        ("advertise", "127.0.0.1"),
        ("advertise-wan", "127.0.0.1"),
        ("allow-write-http-from", "10.0.0.0/8"),
        ("alt-domain", "other"),
        ("auto-reload-config", ""),
        ("bind", "127.0.0.1"),
        ("bootstrap", ""),
        ("bootstrap-expect", "1"),
        ("check_output_max_size", "100"),
        ("client", "127.0.0.1"),
        ("config-dir", "d"),
        ("config-file", "f"),
        ("config-format", "hcl"),
        ("data-dir", "d"),
        ("datacenter", "dc2"),
        ("default-query-time", "7s"),
        ("dev", ""),
        ("disable-host-node-id", ""),
        ("disable-keyring-file", ""),
        ("dns-port", "-1"),
        ("domain", "example"),
        ("enable-local-script-checks", ""),
        ("enable-script-checks", ""),
        ("encrypt", "MDEyMzQ1Njc4OWFiY2RlZg=="),
        ("grpc-port", "-1"),
        ("grpc-tls-port", "-1"),
        ("hcl", "ui = true"),
        ("http-port", "1"),
        ("https-port", "2"),
        ("join", "a"),
        ("join-wan", "a"),
        ("log-file", "f"),
        ("log-json", ""),
        ("log-level", "info"),
        ("log-rotate-bytes", "1"),
        ("log-rotate-duration", "1h"),
        ("log-rotate-max-files", "-1"),
        ("max-query-time", "8s"),
        ("node", "n"),
        ("node-id", "x"),
        ("node-meta", "a:b"),
        ("non-voting-server", ""),
        ("pid-file", "f"),
        ("primary-gateway", "a"),
        ("protocol", "3"),
        ("raft-protocol", "3"),
        ("read-replica", ""),
        ("recursor", "127.0.0.1"),
        ("rejoin", ""),
        ("retry-interval", "1s"),
        ("retry-interval-wan", "1s"),
        ("retry-join", "a"),
        ("retry-join-wan", "a"),
        ("retry-max", "1"),
        ("retry-max-wan", "1"),
        ("segment", "s"),
        ("serf-lan-allowed-cidrs", "10.0.0.0/8"),
        ("serf-lan-bind", "127.0.0.1"),
        ("serf-lan-port", "1"),
        ("serf-wan-allowed-cidrs", "10.0.0.0/8"),
        ("serf-wan-bind", "127.0.0.1"),
        ("serf-wan-port", "-1"),
        ("server", ""),
        ("server-port", "1"),
        ("syslog", ""),
        ("ui", ""),
        ("ui-content-path", "/u/"),
        ("ui-dir", "d"),
    ];

    fn sources(line: &[String]) -> ConfigSources {
        let argv = ["lictor", "agent"].into_iter().map(OsString::from);
        let cli = crate::parse(argv.chain(line.iter().map(OsString::from))).expect("arguments should parse");
        match cli.command {
            crate::args::Command::Agent(args) => args.into_sources(),
            other => panic!("expected the agent command, got {other:?}"),
        }
    }

    #[test]
    fn every_consul_agent_flag_is_accepted() {
        for (flag, value) in CONSUL_FLAGS {
            let argv: Vec<_> = [format!("-{flag}"), (*value).to_owned()]
                .into_iter()
                .filter(|arg| !arg.is_empty())
                .collect();

            let read = sources(&argv);

            let has_effect = read.dev
                || read.format.is_some()
                || !(read.flags.is_empty() && read.paths.is_empty() && read.fragments.is_empty());
            assert!(has_effect, "-{flag} was parsed but its value was dropped");
        }
    }

    #[test]
    fn flags_map_to_keys_and_ignored_keys_are_reported() {
        let argv: Vec<_> = CONSUL_FLAGS
            .iter()
            .filter(|(flag, _)| !["config-dir", "config-file", "config-format", "node-id"].contains(flag))
            // Leave out the `*-allowed-cidrs` flags: Lictor rejects them, because silently ignoring them
            // would weaken security.
            .filter(|(flag, _)| !flag.ends_with("allowed-cidrs"))
            .map(|(flag, value)| match *value {
                "" => format!("-{flag}"),
                value => format!("-{flag}={value}"),
            })
            .collect();

        let config = sources(&argv).load().expect("configuration should be valid");

        assert_eq!(config.limits.default_query_time.as_secs(), 7);
        assert_eq!(config.limits.max_query_time.as_secs(), 8);
        assert_eq!(config.limits.check_output_max_size, 100);
        assert_eq!(config.allow_write_http_from.len(), 1);
        for key in ["non_voting_server", "protocol"] {
            assert!(
                config.unsupported_keys.iter().any(|absent| absent == key),
                "{key}"
            );
        }
    }

    #[test]
    fn help_groups_the_flags_and_omits_exactly_those_without_effect() {
        let command = AgentArgs::augment_args(Command::new("agent"));

        for flag in command.get_arguments() {
            let help = flag.get_help().expect("every flag has help").to_string();
            let is_ignored = ["and ignored", "Has no effect"]
                .iter()
                .any(|phrase| help.contains(phrase));
            assert_eq!(flag.is_hide_set(), is_ignored, "{}: {help}", flag.get_id());
            assert_eq!(flag.get_help_heading().is_none(), is_ignored, "{}", flag.get_id());
        }
    }

    #[test]
    fn ignored_flags_are_type_checked() {
        let is_rejected = |line: &str| crate::parse(line.split(' ').map(OsString::from)).is_err();

        assert!(is_rejected("lictor agent -protocol=x"));
        assert!(is_rejected("lictor agent -rejoin=perhaps"));
    }
}
