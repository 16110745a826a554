//! Runs a range of seeds (`lictor-sim [--from FIRST] [--seeds COUNT]`), or one seed with a trace
//! (`lictor-sim --seed SEED`).

#![expect(clippy::print_stdout, reason = "this binary reports its results on stdout")]

use std::num::NonZero;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::ExitCode;
use std::thread;

use lictor_sim::{Report, regression_seeds, run};
use parking_lot::Mutex;

const USAGE: &str = "usage: lictor-sim [--from FIRST] [--seeds COUNT] | --seed SEED";

struct SimOptions {
    from: u64,
    count: u64,
    verbose: bool,
}

fn main() -> ExitCode {
    let Some(options) = parse_args(std::env::args().skip(1)) else {
        println!("{USAGE}");
        return ExitCode::from(2);
    };
    let regression_seeds = regression_seeds::REGRESSIONS
        .iter()
        .map(|(seed, _)| *seed)
        .filter(|_| !options.verbose);
    let seeds = Mutex::new(regression_seeds.chain(options.from..options.from + options.count));
    let results = Mutex::new((Vec::new(), Report::default()));
    let work = || {
        while let Some(seed) = next(&seeds) {
            let result = run_seed(seed, options.verbose);
            let mut results = results.lock();
            match result {
                Ok(report) => {
                    results.1.stats.add(&report.stats);
                    results.1.undecided += report.undecided;
                }
                Err(text) => {
                    println!("seed {seed}: {text}");
                    results.0.push(seed);
                }
            }
        }
    };
    let threads = thread::available_parallelism().map_or(1, NonZero::get);
    thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(work);
        }
    });
    let (failed, total) = results.into_inner();
    println!("{total:#?}");
    if failed.is_empty() {
        println!("{} seeds passed with no invariant violations", options.count);
        return ExitCode::SUCCESS;
    }
    println!("failed seeds: {failed:?}; trace one with --seed SEED");
    ExitCode::FAILURE
}

fn next(seeds: &Mutex<impl Iterator<Item = u64>>) -> Option<u64> {
    seeds.lock().next()
}

fn parse_args(mut arguments: impl Iterator<Item = String>) -> Option<SimOptions> {
    let mut options = SimOptions {
        from: 1,
        count: 100,
        verbose: false,
    };
    while let Some(name) = arguments.next() {
        let value = arguments.next()?.parse().ok()?;
        match name.as_str() {
            "--from" => options.from = value,
            "--seeds" => options.count = value,
            "--seed" => (options.from, options.count, options.verbose) = (value, 1, true),
            _ => return None,
        }
    }
    Some(options)
}

/// Runs one seed. A panic in the code under test counts as a failure.
fn run_seed(seed: u64, verbose: bool) -> Result<Report, String> {
    match catch_unwind(AssertUnwindSafe(|| run(seed, verbose))) {
        Ok(Ok(report)) => Ok(report),
        Ok(Err(failure)) => Err(format!("at {} us: {}", failure.at, failure.violation.0)),
        Err(_) => Err("panicked; see the panic message above".to_owned()),
    }
}
