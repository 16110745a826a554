//! Checks repository-wide rules automatically: file and line lengths, layering, and the dependencies allowed
//! for each crate. The tests read the source files and do not run the binary.
//!
//! The rules for source files apply to the whole workspace. The dependency rules cover only `crates/`.

#![expect(
    clippy::expect_used,
    reason = "a rule that cannot be checked must fail the test"
)]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

const FILE_LINES_MAX: usize = 900;
const LINE_CHARS_MAX: usize = 130;

/// Directories of build output, generated code, third-party packages and fuzzer data.
const SKIPPED_DIRS: &[&str] = &["target", "generated", "node_modules", "corpus", "artifacts"];

/// The workspace crates that each crate may depend on. Every crate must be listed.
const ALLOWED_DEPENDENCIES: &[(&str, &[&str])] = &[
    ("lictor-proto", &[]),
    ("lictor-fs", &[]),
    ("lictor-net", &[]),
    ("lictor-hcl", &[]),
    ("lictor-acl", &["lictor-hcl"]),
    ("lictor-filter", &["lictor-proto"]),
    ("lictor-state", &["lictor-proto"]),
    (
        "lictor-query",
        &["lictor-acl", "lictor-filter", "lictor-proto", "lictor-state"],
    ),
    ("lictor-raft", &["lictor-proto"]),
    ("lictor-session", &["lictor-proto", "lictor-state"]),
    (
        "lictor-core",
        &["lictor-proto", "lictor-state", "lictor-raft", "lictor-session"],
    ),
    ("lictor-peer", &["lictor-net", "lictor-proto"]),
    ("lictor-outbound", &["lictor-net", "lictor-peer"]),
    ("lictor-discovery", &["lictor-outbound"]),
    ("lictor-archive", &["lictor-acl", "lictor-proto", "lictor-state"]),
    ("lictor-watch", &["lictor-state"]),
    ("lictor-telemetry", &["lictor-proto"]),
    (
        "lictor-sim",
        &[
            "lictor-proto",
            "lictor-state",
            "lictor-raft",
            "lictor-core",
            "lictor-peer",
            "lictor-node",
        ],
    ),
    (
        "lictor-node",
        &[
            "lictor-fs",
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
        &[
            "lictor-fs",
            "lictor-proto",
            "lictor-state",
            "lictor-raft",
            "lictor-core",
        ],
    ),
    (
        "lictor-agent",
        &[
            "lictor-net",
            "lictor-fs",
            "lictor-proto",
            "lictor-state",
            "lictor-peer",
            "lictor-outbound",
            "lictor-node",
        ],
    ),
    (
        "lictor-auth",
        &[
            "lictor-acl",
            "lictor-filter",
            "lictor-proto",
            "lictor-state",
            "lictor-outbound",
            "lictor-node",
            "lictor-agent",
        ],
    ),
    (
        "lictor-dns",
        &[
            "lictor-net",
            "lictor-acl",
            "lictor-agent",
            "lictor-auth",
            "lictor-config",
            "lictor-node",
            "lictor-proto",
            "lictor-query",
            "lictor-state",
            "lictor-telemetry",
        ],
    ),
    (
        "lictor-http-transport",
        &["lictor-net", "lictor-node", "lictor-telemetry"],
    ),
    (
        "lictor-proxy",
        &[
            "lictor-http-transport",
            "lictor-node",
            "lictor-proto",
            "lictor-telemetry",
        ],
    ),
    (
        "lictor-metrics",
        &[
            "lictor-net",
            "lictor-node",
            "lictor-proto",
            "lictor-state",
            "lictor-telemetry",
        ],
    ),
    (
        "lictor-http",
        &[
            "lictor-metrics",
            "lictor-proxy",
            "lictor-http-transport",
            "lictor-acl",
            "lictor-auth",
            "lictor-filter",
            "lictor-proto",
            "lictor-query",
            "lictor-state",
            "lictor-node",
            "lictor-agent",
            "lictor-telemetry",
        ],
    ),
    ("lictor-client", &["lictor-net"]),
    (
        "lictor-config",
        &[
            "lictor-proto",
            "lictor-hcl",
            "lictor-peer",
            "lictor-outbound",
            "lictor-client",
            "lictor-discovery",
        ],
    ),
    ("lictor-kv-diff", &["lictor-proto", "lictor-client"]),
    (
        "lictor-mirror",
        &["lictor-net", "lictor-acl", "lictor-client", "lictor-kv-diff"],
    ),
    (
        "lictor-cli",
        &[
            "lictor-net",
            "lictor-fs",
            "lictor-hcl",
            "lictor-proto",
            "lictor-filter",
            "lictor-archive",
            "lictor-peer",
            "lictor-outbound",
            "lictor-client",
            "lictor-config",
            "lictor-kv-diff",
            "lictor-mirror",
        ],
    ),
    (
        "lictor-bench",
        &["lictor-proto", "lictor-peer", "lictor-node", "lictor-tests"],
    ),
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
            "lictor-dns",
            "lictor-net",
            "lictor-outbound",
            "lictor-cli",
            "lictor-client",
            "lictor-config",
            "lictor-discovery",
        ],
    ),
];

/// Third-party crates that only one workspace crate may depend on, so that each can be replaced in one place.
const EXCLUSIVE_DEPENDENCIES: &[(&str, &str)] = &[
    ("raft", "lictor-raft"),
    ("raft-proto", "lictor-raft"),
    ("slog", "lictor-raft"),
    ("rocksdb", "lictor-store"),
];

/// The layers of `lictor-http`, lowest first. Each is a directory whose files must not use a higher layer.
const HTTP_LAYERS: [&str; 5] = ["wire", "response", "request", "routes", "server"];

/// The top-level modules of `lictor-node`, lowest first. A module may use only the modules before it.
const NODE_MODULES: &[&str] = &[
    "busy_poll",
    "clock",
    "node_identity",
    "mailbox",
    "metrics",
    "connected_agents",
    "published_state",
    "transport",
    "value_repair",
    "read",
    "write",
    "session",
    "lock_queue",
    "state_hash_check",
    "snapshot",
    "membership",
    "federation",
    "acl_replication",
    "keyring",
    "member_settings",
    "event_broadcast",
    "client_agent",
    "timer_handover",
    "subsystem_wiring",
    "pipeline",
    "peer_handler",
    "metrics_export",
    "node",
    "sim_node",
];

/// The deterministic crates, which must not use an async runtime, sockets, clocks or randomness.
const PURE: &[&str] = &[
    "lictor-proto",
    "lictor-hcl",
    "lictor-acl",
    "lictor-filter",
    "lictor-state",
    "lictor-raft",
    "lictor-session",
    "lictor-core",
];
const IMPURE: &[&str] = &["tokio", "hyper", "rand", "rustls", "socket2"];

fn root() -> PathBuf {
    lictor_tests::repository_path("")
}

fn files(dir: &Path, filter: &dyn Fn(&Path) -> bool, found: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(dir).expect("failed to read a repository directory") {
        let path = entry.expect("failed to read a directory entry").path();
        let name = path
            .file_name()
            .and_then(|name| name.to_str())
            .unwrap_or_default();
        if path.is_dir() {
            if !name.starts_with('.') && !SKIPPED_DIRS.contains(&name) {
                files(&path, filter, found);
            }
        } else if filter(&path) {
            found.push(path);
        }
    }
}

fn sources() -> Vec<(String, String)> {
    let mut found = Vec::new();
    for dir in ["crates", "examples", "tests"] {
        files(
            &root().join(dir),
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
fn violations(rule: impl Fn(&str, &str) -> Option<String>) -> String {
    let found: Vec<_> = sources()
        .iter()
        .filter_map(|(name, text)| Some(format!("{name}: {}", rule(name, text)?)))
        .collect();
    found.join("\n")
}

#[test]
fn sources_and_manifests_are_found() {
    assert!(sources().len() > 100);
    assert!(dependencies()["lictor-http"].contains(&"hyper".to_owned()));
}

#[test]
fn files_are_within_length_limit() {
    let long = violations(|_, text| {
        let lines = text.lines().count();
        (lines > FILE_LINES_MAX).then(|| format!("{lines} lines"))
    });
    assert_eq!(long, "");
}

#[test]
fn lines_are_within_length_limit_and_have_no_tabs() {
    let bad = violations(|name, text| {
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
fn no_todo_dbg_or_tests_that_are_ignored_without_a_missing_prerequisite() {
    let this = "tests/repository_rules.rs";
    let left = violations(|name, text| {
        let text = text.replace("#[ignore = \"needs ", "");
        let patterns = ["todo!(", "unimplemented!(", "dbg!(", "#[ignore"];
        let found = patterns
            .into_iter()
            .find(|pattern| name != this && text.contains(pattern))?;
        Some(found.to_owned())
    });
    assert_eq!(left, "");
}

/// `make mutations` is too slow for every change, so this finds the patches that a change has made obsolete.
#[test]
fn mutations_have_a_header_and_still_apply() {
    let mut patches = Vec::new();
    files(&root().join("tests/mutations"), &|_| true, &mut patches);
    assert!(patches.len() >= 10, "{patches:?}");

    for patch in patches {
        let (name, text) = (patch.display(), std::fs::read_to_string(&patch).unwrap());
        let header = text.split("\n\n").next().unwrap();
        let field = |field: &str| header.lines().find_map(|line| line.strip_prefix(field));
        let has_suite = match field("Suite: ") {
            Some("simulator") => field("Profile: ").is_some(),
            suite => suite == Some("robustness"),
        };
        assert!(
            has_suite && field("Bug: ").is_some() && field("Violation: ").is_some(),
            "{name} has an incomplete header"
        );

        // Within an enclosing repository, git would skip the patch's paths.
        let mut git = std::process::Command::new("git");
        git.current_dir(root())
            .env("GIT_CEILING_DIRECTORIES", root().parent().unwrap());
        let output = git.args(["apply", "--check"]).arg(&patch).output().unwrap();
        assert!(
            output.status.success(),
            "{name} no longer applies; update it and run it with `make mutations`:\n{}",
            String::from_utf8_lossy(&output.stderr)
        );
    }
}

/// After a rename, a timed test would silently run beside all the others again.
#[test]
fn timed_tests_exist() {
    let list = std::fs::read_to_string(root().join("tests/timed-tests.mk")).unwrap();
    let entries = list.lines().filter_map(|line| line.strip_prefix("    "));
    let entries: Vec<_> = entries.map(|line| line.trim_end_matches(" \\")).collect();
    let sources = sources();

    let exists = |entry: &str| {
        let (module, name) = entry.rsplit_once("::").unwrap_or(("", entry));
        let path = module.replace("::", "/");
        let is_in = |file: &str| module.is_empty() || file.ends_with(&format!("/{path}.rs"));
        let function = format!("fn {name}(");
        sources
            .iter()
            .any(|(file, text)| is_in(file) && text.contains(&function))
    };
    let missing: Vec<_> = entries.iter().filter(|entry| !exists(entry)).collect();

    assert!(!entries.is_empty() && missing.is_empty(), "{missing:?}");
}

#[test]
fn every_crate_has_crate_level_docs() {
    let undocumented = violations(|name, text| {
        let opens = name.ends_with("src/lib.rs") || name.ends_with("src/main.rs");
        (opens && !text.starts_with("//!")).then(|| "missing crate-level //! comment".to_owned())
    });
    assert_eq!(undocumented, "");
}

#[test]
fn dependencies_point_in_one_direction() {
    for (name, uses) in dependencies() {
        let (_, allowed) = ALLOWED_DEPENDENCIES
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
fn http_layers_use_only_lower_layers() {
    let mut seen = [0; HTTP_LAYERS.len()];
    for (name, text) in sources() {
        let Some(relative) = name.strip_prefix("crates/lictor-http/src/") else {
            continue;
        };
        // Find the file's `lictor-http` layer. A layer consists of `NAME.rs` and the directory `NAME/`.
        let dir = relative.split(['/', '.']).next().unwrap_or_default();
        if matches!(dir, "lib" | "tests") {
            continue;
        }
        let layer = HTTP_LAYERS.iter().position(|layer| *layer == dir);
        let layer = layer.unwrap_or_else(|| panic!("{name} is not in the directory of any layer"));
        seen[layer] += 1;
        for higher in &HTTP_LAYERS[layer + 1..] {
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
fn node_modules_use_only_lower_modules() {
    let rank = |module: &str| NODE_MODULES.iter().position(|listed| *listed == module);
    let found = violations(|name, text| {
        let relative = name.strip_prefix("crates/lictor-node/src/")?;
        let module = relative
            .split(['/', '.'])
            .next()
            .filter(|module| *module != "lib")?;
        let Some(own) = rank(module) else {
            return Some("its module is not listed in NODE_MODULES".to_owned());
        };
        // Relative paths and the re-exports of `lib.rs` would hide the module that an item comes from.
        if text.contains("\nuse super::") || text.contains("super::super") {
            return Some("write the import as `crate::MODULE::...`".to_owned());
        }
        let mut used = text.split("crate::").skip(1).filter_map(|path| {
            path.split(|letter: char| !letter.is_alphanumeric() && letter != '_')
                .next()
        });
        let higher = used.find(|used| rank(used).is_none_or(|used| used > own))?;
        Some(format!("`crate::{higher}` is not a lower module"))
    });

    assert_eq!(found, "");
}

#[test]
fn exclusive_dependencies_are_used_by_one_crate() {
    for (name, uses) in dependencies() {
        for (owned, owner) in EXCLUSIVE_DEPENDENCIES {
            assert!(
                name == *owner || !uses.iter().any(|used| used == owned),
                "{name} must not depend on {owned}"
            );
        }
    }
}

#[test]
fn every_dependency_is_used() {
    let (sources, mut manifests) = (sources(), Vec::new());
    files(&root(), &|path| path.ends_with("Cargo.toml"), &mut manifests);
    let read = |path: &Path| std::fs::read_to_string(path).expect("failed to read a Cargo.toml");
    let names = |section: &str| -> Vec<String> {
        let entries = section
            .lines()
            .filter(|line| line.contains('=') && !line.starts_with('#'));
        entries
            .filter_map(|line| Some(line.split(['.', ' ']).next()?.to_owned()))
            .collect()
    };
    let (mut declared, mut unused) = (Vec::new(), Vec::new());
    for manifest in &manifests {
        let dir = manifest.with_file_name("");
        // The black-box tests belong to the binary's package, and the fuzz targets include files of other crates.
        let other_dir = match dir.file_name().and_then(|name| name.to_str()) {
            Some("lictor") => root().join("tests"),
            Some("fuzz") => root().join("crates"),
            _ => dir.clone(),
        };
        let text = read(manifest);
        let sections = text
            .split("\n[")
            .filter_map(|section| section.split_once("dependencies]\n"));
        for name in sections
            .filter(|(kind, _)| *kind != "workspace.")
            .flat_map(|(_, entries)| names(entries))
        {
            let path = name
                .replace("md-5", "md5")
                .replace("rustls-webpki", "webpki")
                .replace('-', "_")
                + "::";
            let is_own = |file: &str| {
                [&dir, &other_dir]
                    .iter()
                    .any(|dir| root().join(file).starts_with(dir))
            };
            if !sources
                .iter()
                .any(|(file, text)| is_own(file) && text.contains(&path))
            {
                unused.push(format!("{name} in {}", manifest.display()));
            }
            declared.push(name);
        }
    }
    let workspace = read(&root().join("Cargo.toml"));
    let shared = workspace
        .split("\n[")
        .find_map(|section| section.strip_prefix("workspace.dependencies]"));
    let shared = names(shared.expect("the workspace should declare the dependencies"));
    unused.extend(shared.into_iter().filter(|name| !declared.contains(name)));
    assert_eq!(unused, [""; 0]);
}

#[test]
fn deterministic_crates_have_no_io_or_clock() {
    for (name, uses) in dependencies() {
        if PURE.contains(&name.as_str()) {
            let impure: Vec<_> = uses
                .iter()
                .filter(|used| IMPURE.contains(&used.as_str()))
                .collect();
            assert!(
                impure.is_empty(),
                "deterministic crate {name} must not depend on {impure:?}"
            );
        }
    }
    let clocks = violations(|name, text| {
        let pure = PURE
            .iter()
            .any(|pure| name.starts_with(&format!("crates/{pure}/src/")));
        let patterns = [
            "std::net",
            "std::fs",
            "Instant::now",
            "SystemTime::now",
            "thread::sleep",
        ];
        patterns
            .into_iter()
            .find(|pattern| pure && text.contains(pattern))
            .map(str::to_owned)
    });
    assert_eq!(clocks, "");
}

/// The simulator must drive consensus only through `lictor-node`, so that it tests the production code. It
/// therefore must not use the types needed to implement a server of its own.
#[test]
fn simulator_does_not_drive_raft_directly() {
    let found = violations(|name, text| {
        let mut words = text.split(|letter: char| !letter.is_alphanumeric());
        let word = words.find(|word| ["Core", "Input", "MemberChange", "Proposal"].contains(word))?;
        name.starts_with("crates/lictor-sim/").then(|| word.to_owned())
    });

    assert_eq!(found, "");
}

/// `lictor-node` must leave Raft and TTL expiry to the consensus state machine in `lictor-core`. Otherwise
/// that logic would exist in two places.
#[test]
fn node_does_not_drive_raft_or_expiry_directly() {
    let found = violations(|name, text| {
        let patterns = [
            "Core<",
            "Input::Tick",
            "Input::Propose",
            "Input::ReadIndex",
            "manager.next_deadline(",
        ];
        let pattern = patterns.into_iter().find(|pattern| text.contains(pattern))?;
        name.starts_with("crates/lictor-node/")
            .then(|| pattern.to_owned())
    });

    assert_eq!(found, "");
}
