//! Kinds of faults, and the schedule by which a run injects them.
//!
//! ```text
//! seed, profile name ─┬─ "crash" ─> times of the crashes ─> one stream for each crash
//!                     ├─ "pause" ─> times of the pauses ──> one stream for each pause
//!                     └─ ...
//! ```
//!
//! The schedule is fixed before the run starts, and no two kinds share a stream. A new kind therefore changes
//! neither when the others occur nor what they draw. It can still change their effect: a server that is down
//! cannot be paused.
//!
//! To add a kind, define a [`FaultKind`] beside the others of its subject, and give it a rate in a profile.

use std::cmp::Reverse;

use lictor_raft::SplitMix;

use super::{SECOND, World};
use crate::invariants::CheckResult;
use crate::random::{fork, stream};
use crate::server::Micros;

/// The default start of periodic faults. By then the cluster usually has a leader and some data.
const WARM_UP: Micros = 2 * SECOND;

/// Injects one fault. It takes every random choice from the given stream, and may continue with [`World::later`].
type Inject = fn(&mut World, &mut SplitMix) -> CheckResult;

/// A kind of fault.
#[derive(Debug, Clone, Copy)]
pub(super) struct FaultKind {
    /// The name of its random stream. It must be unique, and renaming it changes the runs.
    name: &'static str,
    inject: Inject,
    /// Whether the fault also occurs while a scenario needs a healthy cluster.
    is_harmless: bool,
}

/// A kind of fault, and how often it occurs.
#[derive(Debug, Clone, Copy)]
pub(super) struct FaultRate {
    kind: FaultKind,
    percent_of_runs: u64,
    /// `None` for a fault that is injected once, before the servers start.
    period: Option<Micros>,
    not_before: Micros,
}

/// A named set of kinds of faults and their rates.
#[derive(Debug, Clone, Copy)]
pub struct Profile {
    /// The name that selects the profile. It also seeds the runs, so one seed gives each profile another cluster.
    pub name: &'static str,
    /// The factor by which the period with faults is longer than the usual 5 to 14 seconds.
    pub(super) length: u64,
    /// The faults, in groups that profiles can share. No kind may occur twice.
    pub(super) faults: &'static [&'static [FaultRate]],
}

/// One fault in the schedule of a run.
#[derive(Debug)]
pub(super) struct ScheduledFault {
    /// The time of the fault. At 0, it precedes every other event.
    pub(super) at: Micros,
    kind: FaultKind,
    random: SplitMix,
}

impl FaultKind {
    pub(super) const fn new(name: &'static str, inject: Inject) -> Self {
        Self {
            name,
            inject,
            is_harmless: false,
        }
    }

    /// Lets the fault occur while a scenario needs a healthy cluster.
    pub(super) const fn harmless(mut self) -> Self {
        self.is_harmless = true;
        self
    }

    /// Injects the fault once, before the servers start. This suits a condition that lasts for the whole run.
    pub(super) const fn at_start(self) -> FaultRate {
        FaultRate {
            kind: self,
            percent_of_runs: 100,
            period: None,
            not_before: 0,
        }
    }

    /// Injects the fault at a random time in each period of this length.
    pub(super) const fn every_ms(self, period_ms: u64) -> FaultRate {
        FaultRate {
            period: Some(period_ms * 1000),
            not_before: WARM_UP,
            ..self.at_start()
        }
    }
}

impl FaultRate {
    /// Omits the fault from the other runs.
    pub(super) const fn in_percent_of_runs(mut self, percent: u64) -> Self {
        self.percent_of_runs = percent;
        self
    }

    /// Injects the fault while the cluster starts, too.
    pub(super) const fn without_warm_up(mut self) -> Self {
        self.not_before = 0;
        self
    }

    fn schedule(self, run_seed: u64, until: Micros) -> Vec<ScheduledFault> {
        let mut random = stream(run_seed, self.kind.name);
        let mut faults = Vec::new();
        if random.below(100) >= self.percent_of_runs {
            return faults;
        }
        let mut start = self.not_before;
        while start < until {
            faults.push(ScheduledFault {
                at: self.period.map_or(0, |period| start + 1 + random.below(period)),
                kind: self.kind,
                random: fork(&mut random),
            });
            start += self.period.unwrap_or(until);
        }
        faults.retain(|fault| fault.at < until);
        faults
    }
}

impl Profile {
    /// Returns the command that replays a run with a trace.
    pub fn replay_command(&self, seed: u64) -> String {
        format!("make sim SIM_PROFILE={} SEED={seed}", self.name)
    }

    /// Returns the number from which all streams of a run are derived.
    pub(super) fn run_seed(&self, seed: u64) -> u64 {
        stream(seed, self.name).next_u64()
    }

    /// Returns the faults of a run before the time `until`, latest first.
    pub(super) fn schedule(&self, seed: u64, until: Micros) -> Vec<ScheduledFault> {
        let schedules = self.rates().map(|rate| rate.schedule(self.run_seed(seed), until));
        let mut faults: Vec<_> = schedules.flatten().collect();
        faults.sort_by_key(|fault| Reverse((fault.at, fault.kind.name)));
        faults
    }

    fn rates(&self) -> impl Iterator<Item = FaultRate> {
        self.faults.iter().copied().flatten().copied()
    }
}

impl ScheduledFault {
    pub(super) fn inject(mut self, world: &mut World) -> CheckResult {
        if world.now < world.calm_until && !self.kind.is_harmless {
            return Ok(());
        }
        (self.kind.inject)(world, &mut self.random)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::{PROFILES, run};

    /// A kind that draws random numbers and has no other effect.
    const INERT: FaultKind = FaultKind::new("inert", |world, random| {
        world.pick_mostly_leader(random);
        Ok(())
    });

    fn with_inert_kind(profile: &Profile) -> Profile {
        let added: &[FaultRate] = const { &[INERT.every_ms(30)] };
        Profile {
            faults: [[added].as_slice(), profile.faults].concat().leak(),
            ..*profile
        }
    }

    /// Returns the kind, the time and the first draw of each fault.
    fn draws(profile: &Profile, seed: u64) -> Vec<(&'static str, Micros, u64)> {
        let faults = profile.schedule(seed, 10 * SECOND * profile.length).into_iter();
        faults
            .map(|mut fault| (fault.kind.name, fault.at, fault.random.next_u64()))
            .collect()
    }

    #[test]
    fn added_kind_changes_neither_the_times_nor_the_draws_of_the_others() {
        for (profile, seed) in PROFILES.iter().zip(1..) {
            let (added, others): (Vec<_>, Vec<_>) = draws(&with_inert_kind(profile), seed)
                .into_iter()
                .partition(|(name, ..)| *name == INERT.name);

            assert!(added.len() > 200 && others.len() > 20, "{}", profile.name);
            assert_eq!(others, draws(profile, seed), "{}", profile.name);
        }
    }

    #[test]
    fn added_kind_without_an_effect_leaves_the_whole_run_unchanged() {
        let report = run(&PROFILES[0], 1, false).unwrap();

        assert_eq!(run(&with_inert_kind(&PROFILES[0]), 1, false), Ok(report));
    }

    #[test]
    fn no_two_faults_share_a_stream() {
        let runs = PROFILES
            .iter()
            .flat_map(|profile| [draws(profile, 1), draws(profile, 2)]);
        let mut seen = BTreeSet::new();

        for (name, _, draw) in runs.flatten() {
            assert!(seen.insert(draw), "{name} repeats the draw of another fault");
        }
    }

    #[test]
    fn no_profile_lists_a_name_twice() {
        for profile in PROFILES {
            let mut names = BTreeSet::new();
            for name in profile.rates().map(|rate| rate.kind.name) {
                assert!(names.insert(name), "{name} occurs twice in {}", profile.name);
            }
        }
    }

    #[test]
    fn faults_occur_at_their_rate() {
        let rate = INERT.every_ms(500).in_percent_of_runs(25);

        let counts = (0..1000).map(|seed| rate.schedule(seed, WARM_UP + 5 * SECOND + 1).len());
        let counts: Vec<_> = counts.filter(|count| *count > 0).collect();

        assert!((200..300).contains(&counts.len()), "{} runs", counts.len());
        assert!(counts.iter().all(|count| *count == 10), "{counts:?}");
    }
}
