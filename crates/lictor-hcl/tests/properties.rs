//! Property tests: any input either parses within the memory bound or fails with a one-line error, and
//! formatted trees round-trip.

#![expect(
    clippy::expect_used,
    reason = "test helpers should panic on unexpected failures"
)]

use std::fmt::Write as _;
use std::mem::size_of;

use lictor_hcl::{DEPTH_MAX, Kind, Position, Setting, Value, parse};
use proptest::prelude::*;

/// Maximum size of the parsed tree, in bytes per byte of input.
const TREE_BYTES_MAX: usize = 32;

const FRAGMENTS: &[&str] = &[
    "a",
    "b.c",
    "é",
    "true",
    "null",
    "0x1f",
    "017",
    "-1",
    "1.5e3",
    "9223372036854775808",
    "\"",
    "\"t\"",
    "\\",
    "\\x41",
    "\\u00",
    "\\777",
    "$",
    "${",
    "}",
    "{",
    "{",
    "[",
    "[",
    "]",
    "]",
    "=",
    "=",
    ":",
    ",",
    " ",
    " ",
    "\n",
    "\n",
    "\r\n",
    "<<X\n",
    "<<-X\n",
    "  X\n",
    "X",
    "#",
    "//",
    "/*",
    "*/",
    "\0",
    "\u{feff}",
];

fn tree_bytes(settings: &[Setting]) -> usize {
    let setting =
        |setting: &Setting| size_of::<Setting>() + setting.name.capacity() + value_bytes(&setting.value);
    settings.iter().map(setting).sum()
}

fn value_bytes(value: &Value) -> usize {
    match &value.kind {
        Kind::Text(text) => text.capacity(),
        Kind::List(values) => {
            assert_eq!(values.capacity(), values.len());
            values
                .iter()
                .map(|value| size_of::<Value>() + value_bytes(value))
                .sum()
        }
        Kind::Object(settings) => {
            assert_eq!(settings.capacity(), settings.len());
            tree_bytes(settings)
        }
        _ => 0,
    }
}

fn assert_bounded(text: &str) {
    match parse(text) {
        Ok(settings) => {
            let bytes = tree_bytes(&settings);
            assert!(bytes <= TREE_BYTES_MAX * text.len(), "{bytes} bytes for {text:?}");
        }
        Err(error) => {
            let lines: Vec<_> = text.split('\n').collect();
            let line = lines
                .get(error.at.line as usize - 1)
                .expect("error position should be within the input");
            assert!(
                error.at.column as usize <= line.chars().count() + 1,
                "{error}: {text:?}"
            );
            assert!(!error.to_string().contains('\n'), "{error}");
        }
    }
}

#[derive(Debug, Clone, Copy)]
struct Style {
    quotes_names: bool,
    assigns_objects: bool,
    separator: &'static str,
}

fn quoted(text: &str) -> String {
    let escaped = text
        .replace('\\', "\\\\")
        .replace('"', "\\\"")
        .replace('\n', "\\n");
    format!("\"{}\"", escaped.replace('$', "\\x24"))
}

fn write_settings(settings: &[Setting], style: Style, out: &mut String) {
    for setting in settings {
        let is_word = setting.name.chars().all(|c| c.is_ascii_lowercase()) && !setting.name.is_empty();
        if is_word && !style.quotes_names {
            out.push_str(&setting.name);
        } else {
            out.push_str(&quoted(&setting.name));
        }
        if style.assigns_objects || setting.value.settings().is_none() {
            out.push_str(" = ");
        }
        write_value(&setting.value, style, out);
        out.push_str(style.separator);
    }
}

fn write_value(value: &Value, style: Style, out: &mut String) {
    let written = match &value.kind {
        Kind::Null => write!(out, "null"),
        Kind::Bool(value) => write!(out, "{value}"),
        Kind::Integer(value) => write!(out, "{value}"),
        Kind::Float(value) => write!(out, "{value:?}"),
        Kind::Text(text) => write!(out, "{}", quoted(text)),
        Kind::List(values) => {
            out.push('[');
            for value in values {
                write_value(value, style, out);
                out.push(',');
            }
            write!(out, "]")
        }
        Kind::Object(settings) => {
            out.push('{');
            write_settings(settings, style, out);
            write!(out, "}}")
        }
    };
    written.expect("writing to a String cannot fail");
}

const DUMMY_POSITION: Position = Position { line: 0, column: 0 };

fn values() -> impl Strategy<Value = Value> {
    let single = prop_oneof![
        Just(Kind::Null),
        any::<bool>().prop_map(Kind::Bool),
        any::<i64>().prop_map(Kind::Integer),
        (-1e20..1e20).prop_map(Kind::Float),
        any::<String>().prop_map(Kind::Text),
    ];
    let single = single.prop_map(|kind| Value {
        at: DUMMY_POSITION,
        kind,
    });
    single.prop_recursive(5, 40, 6, |inner| {
        let list = prop::collection::vec(inner.clone(), 0..6).prop_map(Kind::List);
        let object = settings(inner).prop_map(Kind::Object);
        prop_oneof![list, object].prop_map(|kind| Value {
            at: DUMMY_POSITION,
            kind,
        })
    })
}

fn settings(values: impl Strategy<Value = Value>) -> impl Strategy<Value = Vec<Setting>> {
    let name = prop_oneof!["[a-z]{1,3}", any::<String>()];
    let setting = (name, values).prop_map(|(name, value)| Setting {
        name,
        at: DUMMY_POSITION,
        value,
    });
    prop::collection::vec(setting, 0..6)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn token_sequences_parse_or_fail_within_bounds(fragments in prop::collection::vec(prop::sample::select(FRAGMENTS), 0..40)) {
        assert_bounded(&fragments.concat());
    }

    #[test]
    fn arbitrary_strings_parse_or_fail_within_bounds(text in any::<String>()) {
        assert_bounded(&text);
    }

    #[test]
    fn formatted_settings_round_trip(
        settings in settings(values()),
        quotes_names in any::<bool>(),
        assigns_objects in any::<bool>(),
        separator in prop::sample::select(vec![" ", ",", "\n", "\r\n", " # x\n", "/* } */,"]),
    ) {
        let (mut text, mut plain) = (String::new(), String::new());
        write_settings(&settings, Style { quotes_names, assigns_objects, separator }, &mut text);

        let read = parse(&text).expect("generated input should parse");

        let style = Style { quotes_names: true, assigns_objects: true, separator: "\n" };
        write_settings(&read, style, &mut plain);
        let mut expected = String::new();
        write_settings(&settings, style, &mut expected);
        prop_assert_eq!(plain, expected);
    }
}

#[test]
fn nesting_depth_is_limited() {
    let nested =
        |open: &str, close: &str, depth: usize| format!("a={}{}", open.repeat(depth), close.repeat(depth));
    assert!(parse(&nested("[", "]", DEPTH_MAX)).is_ok());
    for text in [
        nested("[", "]", DEPTH_MAX + 1),
        nested("{a", "}", 1_000_000),
        "a ".repeat(1_000_000) + "{}",
        format!("{{\"a\":{}", "[".repeat(1_000_000)),
    ] {
        let error = parse(&text)
            .expect_err("deep nesting should be rejected")
            .to_string();
        assert!(error.contains("expected at most 100 levels"), "{error}");
    }
}

#[test]
fn errors_do_not_leak_secrets() {
    for text in [
        "agent = \"c0ffee00-1111-4222-8333-444444444444",
        "agent = c0ffee00-1111-4222-8333-444444444444",
    ] {
        let error = parse(text)
            .expect_err("an unterminated or unquoted string should be rejected")
            .to_string();
        assert!(error.contains("c0ffee00") && !error.contains("4222"), "{error}");
    }
}
