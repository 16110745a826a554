#!/usr/bin/env bash
# raft-rs 0.7.0: a duplicated ReadIndex message makes a replaced leader confirm another, later read with an outdated index.
#
# Raft tolerates duplicated and delayed messages, and every read here has its own context. The leader matches heartbeat responses
# to requests by context, and a confirmed request confirms all earlier ones. The duplicate of an answered request is queued again,
# so a delayed response to its first heartbeats confirms the reads that were queued in between. This happens with the default
# `ReadOnlyOption::Safe`. Lictor's leader appends a serial number to the context of each request from a peer.
#
# Requires Cargo and protoc.
# Observed output:
#   duplicate=false: committed=3, read indexes of the old leader=[]
#   duplicate=true: committed=3, read indexes of the old leader=[1]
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

/// Persists a node's pending changes, and returns its outgoing messages.
fn outbox(node: &mut RawNode<MemStorage>) -> Vec<Message> {
    let mut ready = node.ready();
    node.store().wl().append(ready.entries()).unwrap();
    let messages = [ready.take_messages(), ready.take_persisted_messages()].concat();
    [messages, node.advance(ready).take_messages()].concat()
}

/// Delivers messages until there are none. Returns those that `is_delayed` has held back.
fn settle(nodes: &mut [RawNode<MemStorage>], is_delayed: fn(&Message) -> bool) -> Vec<Message> {
    let mut delayed = Vec::new();
    loop {
        let messages: Vec<Message> = nodes.iter_mut().flat_map(outbox).collect();
        if messages.is_empty() {
            return delayed;
        }
        for message in messages {
            if is_delayed(&message) {
                delayed.push(message);
            } else {
                nodes[message.to as usize - 1].step(message).unwrap();
            }
        }
    }
}

fn main() {
    for duplicate in [false, true] {
        let mut nodes = [1, 2, 3].map(|id| {
            let storage = MemStorage::new_with_conf_state((vec![1, 2, 3], vec![]));
            RawNode::new(&Config::new(id), storage, &slog::Logger::root(slog::Discard, slog::o!())).unwrap()
        });
        nodes[0].campaign().unwrap();
        settle(&mut nodes, |_| false);

        // Leader 1 answers a read of node 2. The heartbeat response of node 3 is delayed.
        nodes[1].read_index(b"first".to_vec());
        let request = outbox(&mut nodes[1]).remove(0);
        nodes[0].step(request.clone()).unwrap();
        let late_response = settle(&mut nodes, |message| message.from == 3).remove(0);

        // Node 2 becomes the leader and commits a write, unnoticed by node 1.
        let involves_1 = |message: &Message| message.from == 1 || message.to == 1;
        nodes[1].campaign().unwrap();
        settle(&mut nodes, involves_1);
        nodes[1].propose(vec![], b"write".to_vec()).unwrap();
        settle(&mut nodes, involves_1);

        nodes[0].read_index(b"second".to_vec());
        if duplicate {
            nodes[0].step(request).unwrap();
        }
        nodes[0].step(late_response).unwrap();
        let indexes: Vec<u64> = nodes[0].ready().read_states().iter().map(|read| read.index).collect();
        let committed = nodes[1].raft.raft_log.committed;
        println!("duplicate={duplicate}: committed={committed}, read indexes of the old leader={indexes:?}");
    }
}
RUST
output=$(CARGO_TARGET_DIR=$work/target cargo run 2>build.log) || { tail -n 30 build.log; exit 1; }
echo "$output"
[ "$output" = "duplicate=false: committed=3, read indexes of the old leader=[]
duplicate=true: committed=3, read indexes of the old leader=[1]" ]
