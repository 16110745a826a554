#!/usr/bin/env bash
# raft-rs 0.7.0: `max_inflight_msgs` does not limit the appends that a follower has not acknowledged.
#
# Each heartbeat response frees one slot of a full window, and the leader fills it with new entries. A follower that persists
# asynchronously, and responds to heartbeats while its disk is stalled, therefore receives the whole log and holds it in memory.
# Lictor's follower drops appends while 64 MiB wait for its disk.
#
# Requires Cargo and protoc.
# Observed output:
#   max_inflight_msgs=4, heartbeat responses=0: 4 appends are unacknowledged
#   max_inflight_msgs=4, heartbeat responses=50: 54 appends are unacknowledged
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
mkdir src
cat >Cargo.toml <<'TOML'
[package]
name = "finding"
edition = "2021"

[dependencies]
raft = { version = "=0.7.0", default-features = false, features = ["prost-codec"] }
slog = "=2.8.2"
TOML
cat >src/main.rs <<'RUST'
use raft::{prelude::*, storage::MemStorage};

fn main() {
    for responses in [0, 50] {
        // Each append has one entry.
        let config = Config { max_inflight_msgs: 4, max_size_per_msg: 0, ..Config::new(1) };
        let storage = MemStorage::new_with_conf_state((vec![1, 2], vec![]));
        let mut leader = RawNode::new(&config, storage, &slog::Logger::root(slog::Discard, slog::o!())).unwrap();
        let from_follower = |kind: MessageType, index| {
            Message { msg_type: kind as i32, from: 2, to: 1, term: 1, index, ..Message::default() }
        };
        leader.raft.become_candidate();
        leader.raft.become_leader();
        leader.step(from_follower(MessageType::MsgAppendResponse, 1)).unwrap();

        // From here on, the follower acknowledges no append.
        for _ in 0..100 {
            leader.propose(vec![], b"write".to_vec()).unwrap();
        }
        for _ in 0..responses {
            leader.step(from_follower(MessageType::MsgHeartbeatResponse, 0)).unwrap();
        }
        let appends = leader.raft.msgs.iter().filter(|message| !message.entries.is_empty()).count();
        println!("max_inflight_msgs=4, heartbeat responses={responses}: {appends} appends are unacknowledged");
    }
}
RUST
output=$(CARGO_TARGET_DIR=$work/target cargo run 2>build.log) || { tail -n 30 build.log; exit 1; }
echo "$output"
[ "$output" = "max_inflight_msgs=4, heartbeat responses=0: 4 appends are unacknowledged
max_inflight_msgs=4, heartbeat responses=50: 54 appends are unacknowledged" ]
