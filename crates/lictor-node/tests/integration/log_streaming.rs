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

/// Reads the next `count` records from the stream. Of the markers, it returns only those that `keep_markers` requests.
async fn records(tail: &mut LogTail, decoder: &mut Decoder, count: usize, keep_markers: bool) -> Vec<Record> {
    let mut found = Vec::new();
    while found.len() < count {
        match decoder.next().unwrap() {
            Some(record) if keep_markers || found.is_empty() || record.entry.is_some() => found.push(record),
            Some(_) => {}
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
    let (mut tail, mut decoder) = (node.log_tails().tail_log(None).unwrap(), Decoder::default());
    let writes: Vec<_> = (1..=300).map(|n| set(&n.to_string())).collect();
    for write in &writes {
        node.propose(write.clone()).await.unwrap();
    }

    let found = records(&mut tail, &mut decoder, 301, false).await;

    assert_eq!((found[0].position.index, &found[0].entry), (start_index, &None));
    let commands = found[1..].iter().map(|record| {
        Command::from_entry_bytes(record.entry.clone().unwrap())
            .unwrap()
            .unwrap()
    });
    assert!(commands.eq(writes));
    let from = found[200].position;
    let (mut resumed, mut decoder) = (
        node.log_tails().tail_log(Some(from.index)).unwrap(),
        Decoder::default(),
    );
    let rest = records(&mut resumed, &mut decoder, 101, false).await;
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
    let (mut tail, mut decoder) = (node.log_tails().tail_log(None).unwrap(), Decoder::default());

    let found = records(&mut tail, &mut decoder, 3, true).await;

    assert_eq!(found[2].position, found[0].position);
    assert!(found[2].entry.is_none() && found[2].time_ms > found[1].time_ms);
}

#[tokio::test(flavor = "multi_thread")]
async fn times_bound_each_write_however_late_the_client_reads() {
    let now_ms = || u64::try_from(std::time::UNIX_EPOCH.elapsed().unwrap().as_millis()).unwrap();
    let node = node().await;
    let (mut tail, mut decoder) = (node.log_tails().tail_log(None).unwrap(), Decoder::default());
    let start = records(&mut tail, &mut decoder, 1, true).await[0].position.index;
    let (mut writes, end_ms) = (Vec::new(), now_ms() + 1000);
    while now_ms() < end_ms {
        let began_ms = now_ms();
        node.propose(set(&writes.len().to_string())).await.unwrap();
        writes.push((began_ms, now_ms()));
    }

    let (mut count, mut markers) = (0, 0);
    while count < writes.len() {
        let record = records(&mut tail, &mut decoder, 1, true).await.remove(0);
        count = usize::try_from(record.position.index.0 - start.0).unwrap();
        if record.entry.is_some() {
            assert!(
                record.time_ms > writes[count - 1].0,
                "the time precedes the write"
            );
        } else {
            let acknowledged_ms = writes.get(count).map_or(u64::MAX, |next| next.1);
            assert!(record.time_ms <= acknowledged_ms, "the marker misses a write");
            markers += u32::from(record.time_ms < end_ms);
        }
    }
    assert!(markers > 0, "no sample was taken while the client did not read");
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_ends_stream_and_missing_entries_are_unavailable() {
    let node = node().await;
    node.propose(set("1")).await.unwrap();
    let mut snapshot = Vec::new();
    node.save().unwrap().write_to(&mut snapshot).unwrap();
    let last = node.view().applied().0;
    let mut tail = node.log_tails().tail_log(None).unwrap();
    let header = tail.next().await.unwrap();
    let mut upload = node.restorer().upload().unwrap();
    upload.write(&snapshot).unwrap();
    node.restorer().restore(None, None, upload).await.unwrap();

    let mut decoder = Decoder::default();
    decoder.push(&header);
    while let Some(records) = tail.next().await {
        decoder.push(&records);
    }
    while let Some(record) = decoder.next().unwrap() {
        assert_eq!(record.position.index, last);
    }
    assert_eq!(
        node.log_tails().tail_log(Some(last)).map(|_| ()),
        Err(LogUnavailable)
    );
    assert_eq!(
        node.log_tails().tail_log(Some(LogIndex(1_000_000))).map(|_| ()),
        Err(LogUnavailable)
    );
    assert!(node.log_tails().tail_log(None).is_ok());
}
