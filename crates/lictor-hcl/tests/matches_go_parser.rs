//! Compares the parser with results recorded from `hashicorp/hcl` 1.0.0 in `go_parser_results.json`. A case without a
//! value was rejected by that library.
//!
//! The Go library represents a block as a list of objects, with one element for each block of that name.

#![expect(clippy::expect_used, reason = "an unreadable fixture should fail the test")]

use lictor_hcl::{Kind, Setting, parse};
use serde_json::{Map, Value, json};

/// Converts settings to the JSON form used in the recorded results.
fn recorded(settings: &[Setting]) -> Value {
    let mut map = Map::new();
    for Setting { name, value, .. } in settings {
        let (is_list, new) = match &value.kind {
            Kind::Object(settings) => (true, json!([recorded(settings)])),
            kind => (matches!(kind, Kind::List(_)), item(kind)),
        };
        match (map.get_mut(name), new) {
            (Some(Value::Array(all)), Value::Array(more)) if is_list => all.extend(more),
            (_, new) => drop(map.insert(name.clone(), new)),
        }
    }
    Value::Object(map)
}

fn item(kind: &Kind) -> Value {
    match kind {
        Kind::Null => Value::Null,
        Kind::Bool(value) => json!(value),
        Kind::Integer(value) => json!(value),
        // Floats with integral values were recorded without a fraction.
        Kind::Float(value) => value
            .to_string()
            .parse()
            .expect("float should format as a JSON number"),
        Kind::Text(value) => json!(value),
        Kind::List(values) => values.iter().map(|value| item(&value.kind)).collect(),
        Kind::Object(settings) => recorded(settings),
    }
}

#[test]
fn parser_matches_hashicorp_hcl() {
    // `make hcl` points `HCL_RECORDS` at a file with many more test cases, generated with the Go library
    // `hashicorp/hcl`.
    let generated = std::env::var_os("HCL_RECORDS")
        .map(|file| std::fs::read_to_string(file).expect("HCL_RECORDS should name a readable file"));
    let cases: Vec<Value> = serde_json::from_str(
        generated
            .as_deref()
            .unwrap_or(include_str!("go_parser_results.json")),
    )
    .expect("recorded cases should be a JSON array");
    assert!(cases.len() > 50, "{}", cases.len());
    for case in cases {
        let text = case["text"].as_str().expect("case should have a text field");
        let read = parse(text);
        match case.get("value") {
            Some(value) => assert_eq!(
                read.map(|settings| recorded(&settings)).as_ref(),
                Ok(value),
                "{text}"
            ),
            None => assert!(read.is_err(), "{text}: {read:?}"),
        }
    }
}
