//! The fault profiles.
//!
//! `mixed` combines all kinds of faults. Each other profile has the faults of one subject at a high rate, and few
//! others, so that the cluster works well enough for them to take effect. Kinds that lose data exclude each other and
//! leaves within a run, so each of them has its own profile.

use super::data_loss::{CORRUPTION, LOST_MACHINE, STALE_DISK};
use super::disk_space::{CLEAR_DISKS, FILL_DISK, FILL_MOST_DISKS, SMALL_DISKS};
use super::faults::{FaultRate, Profile};
use super::long_delays::{LATE_DISCONNECTS, LONG_DELAYS};
use super::membership_faults::{
    BAD_SNAPSHOTS, BROKEN_LINK, CLONE, LONG_RUN, MOVE, REPLACE, SCALE_DOWN, SCALE_UP, SINGLE_FOUNDER,
    STRANGER, WIPE,
};
use super::network_faults::{
    ISOLATE, LATE_ELECTION, LOSSY_NETWORK, LOST_TRANSFER, ONE_WAY_PARTITION, RECONNECT, RIVAL_ELECTION,
    SLOW_LINKS,
};
use super::operator::{DOWNGRADE, LEAVE, OLD_BUILDS, TRANSFER, UPGRADE};
use super::process_faults::{CLOCK_DRIFT, CRASH, PAUSE, POWER_OUTAGE};
use super::repeated_writes::LOST_RESPONSES;
use super::single_faults::{ONE_AT_A_TIME, SINGLE_FAULT};
use super::snapshot_restore::SNAPSHOT_RESTORE;
use super::stalls::{APPLY_STALL, SLOW_DISK, SLOW_DISKS};
use super::values::{CORRUPT_VALUES, READ_FAULT, RETENTION_CHANGE, VALUES_ON_DISK};

/// All fault profiles.
pub const PROFILES: &[Profile] = &[
    Profile {
        name: "mixed",
        length: 1,
        faults: &[
            BACKGROUND,
            OUTAGES,
            DELAYS,
            DISK_FILLS,
            &[
                SMALL_DISKS.at_start().in_percent_of_runs(33),
                SNAPSHOT_RESTORE.at_start().in_percent_of_runs(17),
                CORRUPTION.every_ms(800).in_percent_of_runs(40),
                STALE_DISK.every_ms(800),
                LOST_MACHINE.every_ms(20_000),
                LEAVE.every_ms(2_000).in_percent_of_runs(20),
                LATE_ELECTION.every_ms(10_000).in_percent_of_runs(10),
                LOST_TRANSFER.every_ms(20_000),
            ],
        ],
    },
    Profile {
        name: "network",
        length: 1,
        faults: &[
            BACKGROUND,
            &[
                ISOLATE.every_ms(5_000),
                ONE_WAY_PARTITION.every_ms(5_000),
                RECONNECT.every_ms(2_000),
                LOSSY_NETWORK.every_ms(5_000),
                SLOW_LINKS.at_start().in_percent_of_runs(80),
                LONG_DELAYS.every_ms(1_200),
                RIVAL_ELECTION.every_ms(3_000),
                TRANSFER.every_ms(4_000),
            ],
        ],
    },
    Profile {
        name: "slow-links",
        length: 1,
        faults: &[
            BACKGROUND,
            &[
                SLOW_LINKS.at_start(),
                CRASH.every_ms(5_000),
                PAUSE.every_ms(2_000),
                TRANSFER.every_ms(2_000),
            ],
        ],
    },
    Profile {
        name: "elections",
        length: 1,
        faults: &[
            BACKGROUND,
            &[
                LATE_ELECTION.every_ms(1_000).without_warm_up(),
                RIVAL_ELECTION.every_ms(1_000).without_warm_up(),
                LOST_TRANSFER.every_ms(4_000).in_percent_of_runs(50),
                RECONNECT.every_ms(5_000),
            ],
        ],
    },
    Profile {
        name: "stalls",
        length: 1,
        faults: &[
            BACKGROUND,
            &[
                APPLY_STALL.every_ms(3_000),
                SLOW_DISK.every_ms(5_000),
                SLOW_DISKS.every_ms(6_000),
                PAUSE.every_ms(5_000),
                CRASH.every_ms(8_000),
                TRANSFER.every_ms(5_000),
            ],
        ],
    },
    Profile {
        name: "single-faults",
        length: 3,
        faults: &[&[
            CLOCK_DRIFT.at_start(),
            LATE_DISCONNECTS.at_start(),
            LOST_RESPONSES.at_start().in_percent_of_runs(80),
            ONE_AT_A_TIME.at_start(),
            SINGLE_FAULT.every_ms(500),
        ]],
    },
    Profile {
        name: "disk-space",
        length: 1,
        faults: &[BACKGROUND, OUTAGES, DISK_FILLS, &[SMALL_DISKS.at_start()]],
    },
    Profile {
        name: "corruption",
        length: 1,
        faults: &[BACKGROUND, OUTAGES, &[CORRUPTION.every_ms(400)]],
    },
    Profile {
        name: "corrupt-values",
        length: 1,
        faults: &[
            BACKGROUND,
            OUTAGES,
            DISK_FILLS,
            &[
                SMALL_DISKS.at_start().in_percent_of_runs(20),
                CORRUPT_VALUES.every_ms(700),
            ],
        ],
    },
    Profile {
        name: "stale-disks",
        length: 1,
        faults: &[BACKGROUND, OUTAGES, &[STALE_DISK.every_ms(200)]],
    },
    Profile {
        name: "lost-machines",
        length: 1,
        faults: &[BACKGROUND, FEW_OUTAGES, &[LOST_MACHINE.every_ms(1_000)]],
    },
    Profile {
        name: "leaves",
        length: 1,
        faults: &[BACKGROUND, FEW_OUTAGES, &[LEAVE.every_ms(1_200)]],
    },
    Profile {
        name: "restores",
        length: 1,
        faults: &[BACKGROUND, OUTAGES, DELAYS, &[SNAPSHOT_RESTORE.at_start()]],
    },
    Profile {
        name: "membership",
        length: 5,
        faults: &[&[
            CLOCK_DRIFT.at_start(),
            LONG_RUN.at_start(),
            SINGLE_FOUNDER.at_start().in_percent_of_runs(20),
            SCALE_UP.every_ms(9_000),
            SCALE_DOWN.every_ms(20_000),
            WIPE.every_ms(20_000),
            REPLACE.every_ms(15_000),
            CLONE.every_ms(25_000),
            STRANGER.every_ms(20_000),
            MOVE.every_ms(12_000),
            BROKEN_LINK.every_ms(12_000),
            BAD_SNAPSHOTS.every_ms(12_000),
            ISOLATE.every_ms(25_000),
            ONE_WAY_PARTITION.every_ms(25_000),
            RECONNECT.every_ms(4_000),
            CRASH.every_ms(12_000).without_warm_up(),
            POWER_OUTAGE.every_ms(80_000),
            PAUSE.every_ms(20_000),
            TRANSFER.every_ms(6_000),
        ]],
    },
];

/// The faults that every profile of the usual length has.
const BACKGROUND: &[FaultRate] = &[
    CLOCK_DRIFT.at_start(),
    LATE_DISCONNECTS.at_start(),
    LOST_RESPONSES.at_start().in_percent_of_runs(50),
    VALUES_ON_DISK.at_start().in_percent_of_runs(80),
    READ_FAULT.every_ms(500).without_warm_up(),
    RETENTION_CHANGE.every_ms(1_500).without_warm_up(),
    OLD_BUILDS.at_start().in_percent_of_runs(33),
    UPGRADE.every_ms(1_000).without_warm_up(),
    DOWNGRADE.every_ms(3_000).without_warm_up(),
];

const OUTAGES: &[FaultRate] = &[
    ISOLATE.every_ms(7_000),
    ONE_WAY_PARTITION.every_ms(7_000),
    RECONNECT.every_ms(5_000),
    LOSSY_NETWORK.every_ms(8_000),
    RIVAL_ELECTION.every_ms(20_000),
    CRASH.every_ms(7_000),
    POWER_OUTAGE.every_ms(40_000),
    PAUSE.every_ms(8_000),
    SLOW_DISK.every_ms(8_000),
    TRANSFER.every_ms(10_000),
];

/// For membership changes, which need a working cluster for seconds.
const FEW_OUTAGES: &[FaultRate] = &[
    ISOLATE.every_ms(15_000),
    ONE_WAY_PARTITION.every_ms(15_000),
    RECONNECT.every_ms(2_000),
    CRASH.every_ms(15_000),
    PAUSE.every_ms(20_000),
    TRANSFER.every_ms(10_000),
];

const DELAYS: &[FaultRate] = &[
    SLOW_LINKS.at_start().in_percent_of_runs(20),
    LONG_DELAYS.every_ms(10_000),
    APPLY_STALL.every_ms(9_000),
    SLOW_DISKS.every_ms(18_000),
];

const DISK_FILLS: &[FaultRate] = &[
    FILL_DISK.every_ms(4_000).without_warm_up(),
    FILL_MOST_DISKS.every_ms(8_000).without_warm_up(),
    CLEAR_DISKS.every_ms(1_300).without_warm_up(),
];
