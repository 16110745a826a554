//! Adapts Go-style flags to clap: accepts `-name value`, `-name=value` and `-flag=false` as well as the forms
//! with two dashes.

use std::any::TypeId;
use std::ffi::{OsStr, OsString};
use std::path::PathBuf;

use clap::{Arg, ArgAction, Command};

use super::connection::CONNECTION_HEADING;

/// Rewrites Go-style arguments into the form that clap expects: `--name` or `--name=value`. As in Go, the
/// argument after a flag that needs a value is that value, even if it starts with a dash.
///
/// Arguments after `--` are data and are not changed. The same holds from the first positional argument of a
/// command with `trailing_var_arg`, as in `kv put count -1` and `lock jobs/x ls -l`. No argument may set
/// `allow_hyphen_values`, with which clap would take an unknown flag for a positional argument.
pub(crate) fn normalize(command: &Command, args: impl IntoIterator<Item = OsString>) -> Vec<OsString> {
    let mut args = args.into_iter();
    let mut out: Vec<OsString> = args.next().into_iter().collect();
    let mut current = command;
    // A help flag before a subcommand is moved behind it, so that `--help kv put` describes `kv put`.
    let mut pending_help = None;
    while let Some(arg) = args.next() {
        let text = arg.to_string_lossy();
        if text == "--" {
            out.push(arg);
            break;
        } else if let Some(name) = flag_name(&text) {
            // Like Go programs, the top-level command accepts `-v` and `-version`.
            if std::ptr::eq(current, command) && ["v", "version"].contains(&name) {
                out.push("version".into());
                current = command.find_subcommand("version").unwrap_or(command);
            } else if !["h", "help"].contains(&name) {
                out.extend(normalize_flag(find_flag(current, name), &arg, &mut args));
            } else if current.has_subcommands() {
                pending_help = Some(OsString::from("--help"));
            } else {
                out.push("--help".into());
            }
        } else if let Some(sub) = current.find_subcommand(&arg) {
            current = sub;
            out.push(arg);
            out.extend(pending_help.take_if(|_| !sub.has_subcommands()));
        } else if current.get_positionals().any(Arg::is_trailing_var_arg_set) {
            out.extend(["--".into(), arg]);
            break;
        } else {
            out.push(arg);
        }
    }
    out.extend(args.chain(pending_help));
    out
}

/// Returns the name in `-name`, `--name` or `-name=value`, or `None` if `text` is not a flag.
fn flag_name(text: &str) -> Option<&str> {
    let bare = text.strip_prefix("--").or_else(|| text.strip_prefix('-'));
    bare.filter(|bare| !bare.is_empty())?.split('=').next()
}

fn find_flag<'c>(command: &'c Command, name: &str) -> Option<&'c Arg> {
    command.get_arguments().find(|arg| {
        arg.get_long() == Some(name)
            || arg
                .get_all_aliases()
                .is_some_and(|aliases| aliases.contains(&name))
    })
}

/// Returns the flag `arg` in clap's form, or `None` if it is to be omitted. Takes its value from `rest` if
/// necessary. `definition` is `None` for an unknown flag.
fn normalize_flag(
    definition: Option<&Arg>,
    arg: &OsStr,
    rest: &mut impl Iterator<Item = OsString>,
) -> Option<OsString> {
    let bytes = arg.as_encoded_bytes();
    // An unknown flag needs two dashes too. With one, clap would name only its first letter in the error.
    let has_enough_dashes = bytes.starts_with(b"--") || definition.is_none() && bytes.len() == 2;
    let mut flag = OsString::from(if has_enough_dashes { "" } else { "-" });
    flag.push(arg);
    let Some(definition) = definition else {
        return Some(flag);
    };
    let needs_value = definition.get_action().takes_values() && !definition.is_require_equals_set();
    if needs_value
        && !bytes.contains(&b'=')
        && let Some(value) = rest.next()
    {
        flag.push("=");
        flag.push(value);
    }
    let value = flag.as_encoded_bytes().splitn(2, |byte| *byte == b'=').nth(1);
    let is_unset = value.is_some_and(<[u8]>::is_empty) && empty_means_unset(definition);
    (!is_unset).then_some(flag)
}

/// Returns whether an empty value is equivalent to omitting the flag. This holds for path flags and
/// connection flags. For other flags, an empty value clears a setting.
fn empty_means_unset(flag: &Arg) -> bool {
    let kind = flag.get_value_parser().type_id();
    let is_text = kind == TypeId::of::<String>() && flag.get_help_heading() == Some(CONNECTION_HEADING);
    (is_text || kind == TypeId::of::<PathBuf>()) && matches!(flag.get_action(), ArgAction::Set)
}

/// Configures clap to behave like Go's flag package: boolean flags accept `-flag=false`, integers accept Go's
/// literal forms, and every flag may be repeated.
pub(crate) fn with_go_flag_syntax(command: Command) -> Command {
    let command = command.mut_args(|arg| {
        let kind = arg.get_value_parser().type_id();
        if kind == TypeId::of::<u64>() {
            return arg.value_parser(parse_go_integer);
        }
        if kind != TypeId::of::<bool>() {
            return arg;
        }
        arg.action(ArgAction::Set)
            .value_parser(clap::builder::BoolishValueParser::new())
            .num_args(0..=1)
            .require_equals(true)
            .default_missing_value("true")
            .hide_possible_values(true)
            .value_name("BOOL")
    });
    // If a flag is repeated, the last value wins. Multi-value flags still collect all values.
    command
        .args_override_self(true)
        .mut_subcommands(with_go_flag_syntax)
}

/// Parses an integer in any of Go's forms: `10`, `0x1f`, `0b11`, `0o17` or `017`, with optional `_` between
/// digits.
fn parse_go_integer(text: &str) -> Result<u64, std::num::ParseIntError> {
    let digits = text.replace('_', "");
    let lower = digits.to_ascii_lowercase();
    let prefixes = [("0x", 16), ("0b", 2), ("0o", 8), ("0", 8)];
    let mut based = prefixes
        .iter()
        .filter_map(|(prefix, base)| Some((lower.strip_prefix(prefix)?, *base)));
    let (digits, base) = based
        .find(|(digits, _)| !digits.is_empty())
        .unwrap_or((&lower, 10));
    u64::from_str_radix(digits, base)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::args::Cli;

    fn normalized(line: &str) -> String {
        let mut command = with_go_flag_syntax(Cli::command());
        command.build();
        let args = line.split(' ').map(OsString::from);
        let argv: Vec<_> = normalize(&command, args)
            .into_iter()
            .map(|arg| arg.into_string().expect("argument should be UTF-8"))
            .collect();
        argv.join(" ")
    }

    #[test]
    fn known_flags_gain_a_second_dash() {
        assert_eq!(
            normalized("lictor agent -dev -node=a -http-port 1"),
            "lictor agent --dev --node=a --http-port=1"
        );
        assert_eq!(
            normalized("lictor agent --dev --node a"),
            "lictor agent --dev --node=a"
        );
    }

    #[test]
    fn values_are_not_parsed_as_flags() {
        assert_eq!(normalized("lictor agent -node -dev"), "lictor agent --node=-dev");
        assert_eq!(
            normalized("lictor kv put -flags 3 k -cas"),
            "lictor kv put --flags=3 -- k -cas"
        );
    }

    #[test]
    fn empty_path_and_connection_flags_are_dropped() {
        assert_eq!(
            normalized("lictor kv get -http-addr= -ca-file= -separator= -token  a"),
            "lictor kv get --separator= a"
        );
    }

    #[test]
    fn integers_accept_go_literal_forms() {
        for (text, value) in [
            ("0", 0),
            ("10", 10),
            ("0x1F", 31),
            ("0b11", 3),
            ("0o17", 15),
            ("017", 15),
            ("1_000", 1000),
        ] {
            assert_eq!(parse_go_integer(text), Ok(value), "{text}");
        }
        assert!(
            ["", "x", "-1", "0x", "08"]
                .iter()
                .all(|text| parse_go_integer(text).is_err())
        );
    }

    #[test]
    fn arguments_after_double_dash_are_unchanged() {
        assert_eq!(normalized("lictor kv get -- -keys"), "lictor kv get -- -keys");
    }

    #[test]
    fn unknown_flags_and_a_lone_dash_are_left_for_the_parser() {
        assert_eq!(normalized("lictor agent -nope"), "lictor agent --nope");
        assert_eq!(normalized("lictor agent -x"), "lictor agent -x");
        assert_eq!(normalized("lictor kv import -"), "lictor kv import -");
    }

    #[test]
    fn no_argument_accepts_hyphen_values() {
        let mut commands = vec![Cli::command()];
        while let Some(command) = commands.pop() {
            for arg in command.get_arguments() {
                let accepts = arg.is_allow_hyphen_values_set() || arg.is_allow_negative_numbers_set();
                assert!(!accepts, "{} of {}", arg.get_id(), command.get_name());
            }
            commands.extend(command.get_subcommands().cloned());
        }
    }

    #[test]
    fn version_flag_runs_version_command() {
        assert_eq!(normalized("consul --version"), "consul version");
        assert_eq!(normalized("consul -v"), "consul version");
    }

    #[test]
    fn go_style_help_flags_are_accepted() {
        assert_eq!(normalized("lictor kv get -h"), "lictor kv get --help");
        assert_eq!(normalized("lictor kv -help"), "lictor kv --help");
    }
}
