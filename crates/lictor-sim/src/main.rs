//! Runs a range of seeds in every fault profile, or one seed with a trace.

#![expect(clippy::print_stdout, reason = "this binary reports its results on stdout")]
#![expect(
    clippy::disallowed_methods,
    reason = "the clock limits the number of runs, and affects none of them"
)]

use std::num::NonZero;
use std::panic::catch_unwind;
use std::process::ExitCode;
use std::thread;
use std::time::{Duration, Instant};

use lictor_sim::{PROFILES, Profile, Report, run};
use parking_lot::Mutex;

const USAGE: &str = "usage: lictor-sim [OPTIONS]
  --profile NAME  use only this fault profile (default: run each seed in every profile)
  --from FIRST    the first seed (default: 1)
  --seeds COUNT   the number of seeds (default: 100, or no limit with --seconds)
  --seconds N     start no further seed after this time
  --stop-at TEXT  stop at the first violation that contains this text
  --seed SEED     run one seed with a trace";

const DEFAULT_SEEDS: u64 = 100;

struct SimOptions {
    profiles: &'static [Profile],
    from: u64,
    count: Option<u64>,
    time_limit: Option<Duration>,
    stop_at: Option<String>,
    verbose: bool,
}

#[derive(Default)]
struct Results {
    total: Report,
    seeds: u64,
    passed: u64,
    failed: u64,
    is_stopped: bool,
}

fn main() -> ExitCode {
    let Some(options) = parse_args(std::env::args().skip(1)) else {
        let names: Vec<_> = PROFILES.iter().map(|profile| profile.name).collect();
        println!("{USAGE}\nprofiles: {}", names.join(", "));
        return ExitCode::from(2);
    };
    let started = Instant::now();
    let results = run_all(&options);
    println!("{:#?}", results.total);
    println!(
        "ran {} seeds from {} in {} profiles in {:.0?}",
        results.seeds,
        options.from,
        options.profiles.len(),
        started.elapsed()
    );
    println!("{} passed, {} failed", results.passed, results.failed);
    ExitCode::from(u8::from(results.failed > 0))
}

fn parse_args(mut arguments: impl Iterator<Item = String>) -> Option<SimOptions> {
    let mut options = SimOptions {
        profiles: PROFILES,
        from: 1,
        count: None,
        time_limit: None,
        stop_at: None,
        verbose: false,
    };
    while let Some(name) = arguments.next() {
        let value = arguments.next()?;
        let number = value.parse().ok();
        match name.as_str() {
            "--profile" => {
                let profile = PROFILES.iter().find(|profile| profile.name == value)?;
                options.profiles = std::slice::from_ref(profile);
            }
            "--from" => options.from = number?,
            "--seeds" => options.count = Some(number?),
            "--seconds" => options.time_limit = Some(Duration::from_secs(number?)),
            "--stop-at" => options.stop_at = Some(value),
            "--seed" => (options.from, options.count, options.verbose) = (number?, Some(1), true),
            _ => return None,
        }
    }
    if options.time_limit.is_none() {
        options.count.get_or_insert(DEFAULT_SEEDS);
    }
    Some(options)
}

/// Runs the seeds on all cores, and prints each failure at once.
fn run_all(options: &SimOptions) -> Results {
    let (started, results) = (Instant::now(), Mutex::new(Results::default()));
    let has_time = || options.time_limit.is_none_or(|limit| started.elapsed() < limit);
    let runs = (options.from..=u64::MAX)
        .zip(0..options.count.unwrap_or(u64::MAX))
        .take_while(|(_, done)| *done == 0 || has_time())
        .inspect(|_| results.lock().seeds += 1)
        .flat_map(|(seed, _)| options.profiles.iter().map(move |profile| (profile, seed)));
    let runs = Mutex::new(runs);
    let next = || {
        let is_stopped = results.lock().is_stopped;
        if is_stopped { None } else { runs.lock().next() }
    };
    let work = || {
        while let Some((profile, seed)) = next() {
            let result = run_seed(profile, seed, options.verbose);
            let mut results = results.lock();
            match result {
                Ok(report) => {
                    results.passed += 1;
                    results.total.stats.add(&report.stats);
                    results.total.undecided += report.undecided;
                }
                Err(text) => {
                    println!("FAIL {}: {text}", profile.replay_command(seed));
                    results.failed += 1;
                    results.is_stopped |= options.stop_at.as_ref().is_some_and(|stop| text.contains(stop));
                }
            }
        }
    };
    // The traces of concurrent runs would be interleaved.
    let threads = thread::available_parallelism().ok().filter(|_| !options.verbose);
    thread::scope(|scope| {
        for _ in 0..threads.map_or(1, NonZero::get) {
            scope.spawn(work);
        }
    });
    results.into_inner()
}

/// Runs one seed. A panic in the code under test counts as a failure.
fn run_seed(profile: &Profile, seed: u64, verbose: bool) -> Result<Report, String> {
    match catch_unwind(|| run(profile, seed, verbose)) {
        Ok(result) => result.map_err(|failure| failure.to_string()),
        Err(_) => Err("panicked; see the panic message above".to_owned()),
    }
}
