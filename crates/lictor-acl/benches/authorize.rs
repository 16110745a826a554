//! Benchmarks authorization for a token with 50 rules. Run with `cargo bench -p lictor-acl`.

#![allow(clippy::print_stdout, reason = "the benchmark prints its results")]

use std::hint::black_box;
use std::time::Instant;

use lictor_acl::{Access, Authorizer, DefaultPolicy, Policy, Resource, Rule};

fn measure<T>(name: &str, iterations: u32, run: impl Fn() -> T) {
    let started = Instant::now();
    for _ in 0..iterations {
        black_box(run());
    }
    println!(
        "{name}: {} ns",
        started.elapsed().as_nanos() / u128::from(iterations)
    );
}

fn main() {
    let rule = |n| Rule {
        resource: Resource::Key,
        name: format!("team-{}/app-{n}/", n % 7),
        is_prefix: true,
        access: Access::Write,
        intentions: None,
    };
    let policy = Policy {
        rules: (0..50).map(rule).collect(),
        unknown: Vec::new(),
    };
    let text = policy.to_string();
    let authorizer = Authorizer::new([&policy], DefaultPolicy::Deny);
    for key in ["team-3/app-24/config/name", "team-3/app-x/config/name", "z"] {
        measure(key, 5_000_000, || authorizer.key_read(black_box(key.as_bytes())));
    }
    measure("recursive write check on one prefix", 1_000_000, || {
        authorizer.key_write_prefix(black_box(b"team-3/app-24/"))
    });
    measure("build authorizer", 10_000, || {
        Authorizer::new([black_box(&policy)], DefaultPolicy::Deny)
    });
    measure("parse rules", 2_000, || Policy::parse(black_box(&text)));
}
