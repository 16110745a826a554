//! Tests of snapshot files and log backups, through the public API. They form one binary, which is compiled and linked once.

mod large_values;
mod log_replay;
mod snapshot_file;
