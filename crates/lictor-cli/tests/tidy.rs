//! Checks repository-wide rules automatically: file and line lengths, layering, and the dependencies allowed
//! for each crate. The tests cover the whole workspace, and live in this crate because it builds without
//! RocksDB.

#![expect(
    clippy::expect_used,
    reason = "a rule that cannot be checked must fail the test"
)]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

const FILE_LINES_MAX: usize = 900;
const LINE_CHARS_MAX: usize = 130;

/// The workspace crates that each crate may depend on. Every crate must be listed.
const LAYERS: &[(&str, &[&str])] = &[
    ("lictor-proto", &[]),
    ("lictor-hcl", &[]),
    ("lictor-acl", &["lictor-hcl"]),
    ("lictor-state", &["lictor-proto"]),
    ("lictor-raft", &["lictor-proto"]),
    ("lictor-session", &["lictor-proto", "lictor-state"]),
    (
        "lictor-core",
        &["lictor-proto", "lictor-state", "lictor-raft", "lictor-session"],
    ),
    ("lictor-peer", &["lictor-proto"]),
    ("lictor-archive", &["lictor-acl", "lictor-proto", "lictor-state"]),
    ("lictor-watch", &["lictor-state"]),
    ("lictor-telemetry", &[]),
    (
        "lictor-sim",
        &[
            "lictor-proto",
            "lictor-state",
            "lictor-raft",
            "lictor-peer",
            "lictor-node",
        ],
    ),
    (
        "lictor-node",
        &[
            "lictor-proto",
            "lictor-state",
            "lictor-raft",
            "lictor-session",
            "lictor-core",
            "lictor-watch",
            "lictor-peer",
            "lictor-archive",
            "lictor-telemetry",
        ],
    ),
    (
        "lictor-store",
        &["lictor-proto", "lictor-state", "lictor-raft", "lictor-node"],
    ),
    (
        "lictor-agent",
        &["lictor-proto", "lictor-state", "lictor-peer", "lictor-node"],
    ),
    (
        "lictor-http",
        &[
            "lictor-acl",
            "lictor-proto",
            "lictor-state",
            "lictor-archive",
            "lictor-node",
            "lictor-agent",
            "lictor-telemetry",
        ],
    ),
    (
        "lictor-cli",
        &["lictor-proto", "lictor-archive", "lictor-hcl", "lictor-peer"],
    ),
    ("lictor-bench", &[]),
    (
        "lictor",
        &[
            "lictor-proto",
            "lictor-state",
            "lictor-raft",
            "lictor-peer",
            "lictor-node",
            "lictor-store",
            "lictor-agent",
            "lictor-http",
            "lictor-cli",
        ],
    ),
];

/// Third-party crates that only one workspace crate may depend on, so that each can be replaced in one place.
const OWNED: &[(&str, &str)] = &[
    ("raft", "lictor-raft"),
    ("raft-proto", "lictor-raft"),
    ("slog", "lictor-raft"),
    ("rocksdb", "lictor-store"),
];

/// The layers of `lictor-http`, lowest first. Each is a directory whose files must not use a higher layer.
const STOREYS: [&str; 5] = ["wire", "response", "request", "routes", "server"];

/// The deterministic crates, which must not use an async runtime, sockets, clocks or randomness.
const PURE: &[&str] = &[
    "lictor-proto",
    "lictor-hcl",
    "lictor-acl",
    "lictor-state",
    "lictor-raft",
    "lictor-session",
    "lictor-core",
];
const IMPURE: &[&str] = &["tokio", "hyper", "rand", "rustls", "socket2"];

fn root() -> PathBuf {
    // Read the variable at run time, because the test binary may have been built in another clone that shares
    // the target directory.
    PathBuf::from(std::env::var_os("CARGO_MANIFEST_DIR").expect("cargo should set CARGO_MANIFEST_DIR"))
        .join("../..")
}

fn files(folder: &Path, wanted: &dyn Fn(&Path) -> bool, found: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(folder).expect("failed to read a repository directory") {
        let path = entry.expect("failed to read a directory entry").path();
        let name = path
            .file_name()
            .and_then(|name| name.to_str())
            .unwrap_or_default();
        if path.is_dir() {
            if !name.starts_with('.') && name != "target" && name != "generated" {
                files(&path, wanted, found);
            }
        } else if wanted(&path) {
            found.push(path);
        }
    }
}

fn sources() -> Vec<(String, String)> {
    let mut found = Vec::new();
    for folder in ["crates", "examples", "tests"] {
        files(
            &root().join(folder),
            &|path| path.extension().is_some_and(|end| end == "rs"),
            &mut found,
        );
    }
    let read = |path: PathBuf| {
        let text = std::fs::read_to_string(&path).expect("failed to read a source file");
        let name = path
            .strip_prefix(root())
            .expect("source file should be under the repository root")
            .display()
            .to_string();
        (name, text)
    };
    found.into_iter().map(read).collect()
}

/// Returns the `[dependencies]` of each crate, by crate name.
fn dependencies() -> BTreeMap<String, Vec<String>> {
    let mut manifests = Vec::new();
    files(
        &root().join("crates"),
        &|path| path.ends_with("Cargo.toml"),
        &mut manifests,
    );
    manifests
        .iter()
        .map(|path| {
            let text = std::fs::read_to_string(path).expect("failed to read a Cargo.toml");
            let name = text
                .lines()
                .find_map(|line| line.strip_prefix("name = \"")?.strip_suffix('"'));
            let section = text.split("\n[dependencies]\n").nth(1).unwrap_or_default();
            let section = section.split("\n[").next().unwrap_or_default();
            let names = section
                .lines()
                .filter_map(|line| line.split(['.', ' ', '=']).next());
            let names = names.filter(|name| !name.is_empty()).map(str::to_owned).collect();
            (
                name.expect("Cargo.toml should have a package name").to_owned(),
                names,
            )
        })
        .collect()
}

/// Applies `rule` to every source file and returns the violations, one per line.
fn complaints(rule: impl Fn(&str, &str) -> Option<String>) -> String {
    let found: Vec<_> = sources()
        .iter()
        .filter_map(|(name, text)| Some(format!("{name}: {}", rule(name, text)?)))
        .collect();
    found.join("\n")
}

#[test]
fn the_rules_see_the_repository() {
    assert!(sources().len() > 100);
    assert!(dependencies()["lictor-http"].contains(&"hyper".to_owned()));
}

#[test]
fn files_are_short_enough_to_be_one_thing() {
    let long = complaints(|_, text| {
        let lines = text.lines().count();
        (lines > FILE_LINES_MAX).then(|| format!("{lines} lines"))
    });
    assert_eq!(long, "");
}

#[test]
fn lines_fit_a_screen_and_have_no_tabs() {
    let bad = complaints(|name, text| {
        let bad = |line: &str| {
            line.contains('\t') || (line.chars().count() > LINE_CHARS_MAX && !is_data(name, line))
        };
        text.lines().position(bad).map(|at| format!("line {}", at + 1))
    });
    assert_eq!(bad, "");
}

/// Returns whether a line is exempt from the length limit, because it is test code or contains a string or
/// URL that wrapping would not improve.
fn is_data(name: &str, line: &str) -> bool {
    line.contains('"') || line.contains("http") || name.contains("tests")
}

#[test]
fn nothing_is_left_to_be_done() {
    let this = "crates/lictor-cli/tests/repository_rules.rs";
    let left = complaints(|name, text| {
        let marks = ["todo!(", "unimplemented!(", "dbg!(", "#[ignore"];
        let found = marks
            .into_iter()
            .find(|mark| name != this && text.contains(mark))?;
        Some(found.to_owned())
    });
    assert_eq!(left, "");
}

#[test]
fn every_crate_opens_with_its_purpose() {
    let silent = complaints(|name, text| {
        let opens = name.ends_with("src/lib.rs") || name.ends_with("src/main.rs");
        (opens && !text.starts_with("//!")).then(|| "missing crate-level //! comment".to_owned())
    });
    assert_eq!(silent, "");
}

#[test]
fn dependencies_point_in_one_direction() {
    for (name, uses) in dependencies() {
        let (_, allowed) = LAYERS
            .iter()
            .find(|(layer, _)| *layer == name)
            .unwrap_or_else(|| panic!("crate {name} is not listed in ALLOWED_DEPENDENCIES"));
        for used in uses.iter().filter(|used| used.starts_with("lictor")) {
            assert!(
                allowed.contains(&used.as_str()),
                "{name} must not depend on {used}"
            );
        }
    }
}

#[test]
fn storeys_stand_on_lower_ones() {
    let mut seen = [0; STOREYS.len()];
    for (name, text) in sources() {
        let Some(below) = name.strip_prefix("crates/lictor-http/src/") else {
            continue;
        };
        let folder = below.split('/').next().unwrap_or_default();
        if matches!(folder, "lib.rs" | "tests") {
            continue;
        }
        let storey = STOREYS.iter().position(|storey| *storey == folder);
        let storey = storey.unwrap_or_else(|| panic!("{name} is not in the directory of any layer"));
        seen[storey] += 1;
        for higher in &STOREYS[storey + 1..] {
            assert!(
                !text.contains(&format!("crate::{higher}")),
                "{name} must not use the higher layer {higher}"
            );
        }
        assert!(
            !text.contains("use crate::{"),
            "{name}: write a separate `use crate::...` for each layer"
        );
    }
    assert!(
        seen.iter().all(|files| *files > 2),
        "each layer should have more than two files: {seen:?}"
    );
}

#[test]
fn crates_that_can_be_replaced_are_named_in_one_place() {
    for (name, uses) in dependencies() {
        for (owned, owner) in OWNED {
            assert!(
                name == *owner || !uses.iter().any(|used| used == owned),
                "{name} must not depend on {owned}"
            );
        }
    }
}

#[test]
fn crates_that_decide_have_no_way_to_the_outside() {
    for (name, uses) in dependencies() {
        if PURE.contains(&name.as_str()) {
            let outside: Vec<_> = uses
                .iter()
                .filter(|used| IMPURE.contains(&used.as_str()))
                .collect();
            assert!(
                outside.is_empty(),
                "deterministic crate {name} must not depend on {outside:?}"
            );
        }
    }
    let clocks = complaints(|name, text| {
        let pure = PURE
            .iter()
            .any(|pure| name.starts_with(&format!("crates/{pure}/src/")));
        let marks = [
            "std::net",
            "std::fs",
            "Instant::now",
            "SystemTime::now",
            "thread::sleep",
        ];
        marks
            .into_iter()
            .find(|mark| pure && text.contains(mark))
            .map(str::to_owned)
    });
    assert_eq!(clocks, "");
}

/// The simulator must drive consensus only through the real node. Without these types, it cannot implement a
/// server of its own.
#[test]
fn the_simulation_drives_no_consensus_itself() {
    let found = complaints(|name, text| {
        let mut words = text.split(|letter: char| !letter.is_alphanumeric());
        let word = words.find(|word| ["Core", "Input", "MemberChange", "Proposal"].contains(word))?;
        name.starts_with("crates/lictor-sim/").then(|| word.to_owned())
    });

    assert_eq!(found, "");
}

/// If `lictor-node` drove Raft or expiry directly, that logic would exist in two places.
#[test]
fn the_core_alone_drives_consensus_and_ends_things_by_the_clock() {
    let found = complaints(|name, text| {
        let marks = [
            "Core<",
            "Input::Tick",
            "Input::Propose",
            "Input::ReadIndex",
            "manager.next_deadline(",
        ];
        let mark = marks.into_iter().find(|mark| text.contains(mark))?;
        name.starts_with("crates/lictor-node/").then(|| mark.to_owned())
    });

    assert_eq!(found, "");
}
