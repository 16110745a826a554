//! Tests for streaming the Raft log to a backup client.
#![allow(
    clippy::unwrap_used,
    reason = "a panic on unwrap is the intended way to fail a test"
)]

use lictor_archive::backup_log::{Decoder, Record};
use lictor_node::{Consistency, Identity, LogTail, LogUnavailable, Node};
use lictor_proto::v1::KvSet;
use lictor_proto::{Command, LogIndex};

async fn node() -> Node {
    let identity = Identity {
        node: "n".to_owned(),
        node_id: "11111111-2222-3333-4444-555555555555".to_owned(),
        datacenter: "dc1".to_owned(),
        address: "127.0.0.1".to_owned(),
        server_port: 8300,
        http_address: String::new(),
    };
    let node = Node::in_memory(identity).unwrap();
    node.read(Consistency::Default).await.unwrap();
    node
}

fn set(value: &str) -> Command {
    Command::KvSet(KvSet {
        key: "k".into(),
        value: value.to_owned().into(),
        ..KvSet::default()
    })
}

/// Reads the next `count` records from the stream.
async fn records(tail: &mut LogTail, decoder: &mut Decoder, count: usize) -> Vec<Record> {
    let mut found = Vec::new();
    while found.len() < count {
        match decoder.next().unwrap() {
            Some(record) => found.push(record),
            None => decoder.push(&tail.next().await.unwrap()),
        }
    }
    found
}

#[tokio::test(flavor = "multi_thread")]
async fn entries_arrive_in_order_and_stream_can_resume() {
    let node = node().await;
    node.propose(set("0")).await.unwrap();
    let start_index = node.view().applied().0;
    let (mut tail, mut decoder) = (node.tail_log(None).unwrap(), Decoder::default());
    let writes: Vec<_> = (1..=300).map(|n| set(&n.to_string())).collect();
    for write in &writes {
        node.propose(write.clone()).await.unwrap();
    }

    let found = records(&mut tail, &mut decoder, 301).await;

    assert_eq!((found[0].position.index, &found[0].entry), (start_index, &None));
    let commands = found[1..].iter().map(|record| {
        Command::from_entry_bytes(record.entry.clone().unwrap())
            .unwrap()
            .unwrap()
    });
    assert!(commands.eq(writes));
    let from = found[200].position;
    let (mut resumed, mut decoder) = (node.tail_log(Some(from.index)).unwrap(), Decoder::default());
    let rest = records(&mut resumed, &mut decoder, 101).await;
    assert!(rest[0].position.matches(&from) && rest[0].position.checksum == from.checksum);
    let entries = |records: &[Record]| {
        records
            .iter()
            .map(|record| record.entry.clone())
            .collect::<Vec<_>>()
    };
    assert_eq!(entries(&rest[1..]), entries(&found[201..]));
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_stream_emits_time_marks() {
    let node = node().await;
    let (mut tail, mut decoder) = (node.tail_log(None).unwrap(), Decoder::default());

    let found = records(&mut tail, &mut decoder, 2).await;

    assert_eq!(found[1].position, found[0].position);
    assert!(found[1].entry.is_none() && found[1].time_ms > found[0].time_ms);
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_ends_stream_and_missing_entries_are_unavailable() {
    let node = node().await;
    node.propose(set("1")).await.unwrap();
    let mut snapshot = Vec::new();
    node.save().unwrap().write_to(&mut snapshot).unwrap();
    let last = node.view().applied().0;
    let mut tail = node.tail_log(None).unwrap();
    assert!(tail.next().await.is_some(), "the stream must start with a header");
    let mut upload = node.upload().unwrap();
    upload.write(&snapshot).unwrap();
    node.restore(upload).await.unwrap();

    assert_eq!(tail.next().await, None);
    assert_eq!(node.tail_log(Some(last)).map(|_| ()), Err(LogUnavailable));
    assert_eq!(
        node.tail_log(Some(LogIndex(1_000_000))).map(|_| ()),
        Err(LogUnavailable)
    );
    assert!(node.tail_log(None).is_ok());
}
