//! Tests for snapshot round trips, corrupt snapshot files, and the import of a snapshot saved by Consul
//! 1.20.6.
#![expect(clippy::unwrap_used, reason = "tests may panic")]

mod consul;

use std::io::Write as _;
use std::sync::Arc;

use flate2::Compression;
use flate2::write::GzEncoder;
use lictor_archive::{
    KvBreakdownOptions, RecordStats, SnapshotContents, SnapshotMetadata, SnapshotServer, SnapshotWriter,
    inspect, read,
};
use lictor_proto::Sha256;
use lictor_proto::v1::KvSet;
use lictor_proto::{Command, LogIndex, SessionId, Term};
use lictor_state::{Effects, State};

const CONSUL: &[u8] = include_bytes!("../data/consul-snapshot.tgz");

fn state(keys: u64) -> State {
    let (mut state, mut out) = (State::default(), Effects::default());
    for index in 1..=keys {
        let set = KvSet {
            key: format!("dir{}/key{index:05}", index % 2).into(),
            value: format!("value {index}").into(),
            flags: index,
            ..KvSet::default()
        };
        state.apply(LogIndex(index), Term(1), &Command::KvSet(set), &mut out);
    }
    state
}

fn save(state: &State) -> Vec<u8> {
    let server = SnapshotServer {
        address: "127.0.0.1:8300".to_owned(),
        ..SnapshotServer::default()
    };
    let meta = SnapshotMetadata::new(state.applied().0.0, 1, 1_795_275_395_425, vec![server]);
    let saved = SnapshotWriter::new(Arc::new(state.clone()), state.meta(), meta).unwrap();
    let mut archive = Vec::new();
    saved.write_to(&mut archive).unwrap();
    archive
}

/// Returns the name and contents of each file in a snapshot archive.
fn files(archive: &[u8]) -> Vec<(String, Vec<u8>)> {
    let mut tar = tar::Archive::new(flate2::read::GzDecoder::new(archive));
    let entries = tar.entries().unwrap().map(|entry| {
        let mut entry = entry.unwrap();
        let mut bytes = Vec::new();
        std::io::copy(&mut entry, &mut bytes).unwrap();
        (entry.path().unwrap().display().to_string(), bytes)
    });
    entries.collect()
}

fn archive(files: &[(&str, &[u8])]) -> Vec<u8> {
    let mut tar = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::fast()));
    for (name, bytes) in files {
        let mut header = tar::Header::new_ustar();
        header.set_path(name).unwrap();
        header.set_size(bytes.len() as u64);
        header.set_cksum();
        tar.append(&header, *bytes).unwrap();
    }
    tar.into_inner().unwrap().finish().unwrap()
}

fn sums(files: &[(&str, &[u8])]) -> Vec<u8> {
    let mut text = Vec::new();
    for (name, bytes) in files {
        writeln!(text, "{}  {name}", hex::encode(Sha256::digest(bytes))).unwrap();
    }
    text
}

/// Builds a snapshot archive from `meta.json` and `state.bin`, with valid checksums.
fn archive_with_checksums(meta: &[u8], state: &[u8]) -> Vec<u8> {
    let files = [("meta.json", meta), ("state.bin", state)];
    archive(&[files[0], files[1], ("SHA256SUMS", &sums(&files))])
}

fn read_error(archive: &[u8]) -> String {
    read(archive).unwrap_err().to_string()
}

fn rows(state: &State) -> Vec<(&'static str, bytes::Bytes, Vec<u8>)> {
    state
        .dump()
        .map(|row| (row.table().name(), row.key_bytes(), row.value_bytes()))
        .collect()
}

#[test]
fn snapshot_round_trips_the_state() {
    for keys in [0, 1, 20_000] {
        let state = state(keys);

        let contents = read(&save(&state)[..]).unwrap();

        assert_eq!(rows(&contents.state), rows(&state), "{keys}");
        assert_eq!(contents.state.meta(), state.meta());
        assert_eq!(contents.meta.index, keys);
        assert!(contents.skipped.is_empty());
    }
}

#[test]
fn snapshot_layout_matches_consul() {
    let archive = save(&state(3));

    let files = files(&archive);

    let names: Vec<_> = files.iter().map(|(name, _)| name.as_str()).collect();
    assert_eq!(names, ["meta.json", "state.bin", "SHA256SUMS"]);
    let (meta, state_bin) = (&files[0].1, &files[1].1);
    assert_eq!(files[2].1, sums(&[("meta.json", meta), ("state.bin", state_bin)]));
    // `state.bin` starts with the same header map as Consul's, followed by the first record.
    assert_eq!(state_bin[..20], *b"\x81\xa9LastIndex\xcf\0\0\0\0\0\0\0\x03");
    assert_eq!(state_bin[20..22], [200, 0xc6]);
    assert_eq!(
        serde_json::from_slice::<SnapshotMetadata>(meta).unwrap().size,
        i64::try_from(state_bin.len()).unwrap()
    );
}

#[test]
fn corrupt_byte_is_rejected_or_harmless() {
    let state = state(3);
    let archive = save(&state);
    let mut rejected = 0;

    for offset in 0..archive.len() {
        let mut corrupt = archive.clone();
        corrupt[offset] ^= 0x11;
        // Reading may succeed if the flipped byte is only gzip header metadata, such as a timestamp. The rows
        // must then be intact.
        match read(&corrupt[..]) {
            Ok(contents) => assert_eq!(rows(&contents.state), rows(&state), "byte {offset}"),
            Err(_) => rejected += 1,
        }
    }

    // The gzip checksum detects every change after the 10-byte gzip header.
    assert!(rejected >= archive.len() - 10, "{rejected} of {}", archive.len());
}

#[test]
fn truncated_snapshot_is_rejected() {
    let archive = save(&state(3));

    for len in 0..archive.len() {
        assert!(read(&archive[..len]).is_err(), "{len}");
    }
}

#[test]
#[expect(clippy::too_many_lines, reason = "table of test cases")]
fn error_messages_match_consul() {
    let files = files(&save(&state(3)));
    let (meta, state_bin, list) = (&files[0].1[..], &files[1].1[..], &files[2].1[..]);
    let gzip = |bytes: &[u8]| {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(bytes).unwrap();
        encoder.finish().unwrap()
    };
    let mut flipped = state_bin.to_vec();
    flipped[40] ^= 1;
    let text = String::from_utf8_lossy(meta).into_owned();
    let version = text.replace("\"Version\":2", "\"Version\":9");

    let format_prefix = "failed to read snapshot file: ";
    let integrity = "failed to read snapshot file: failed checking integrity of snapshot: ";
    for (archive, expected) in [
        (
            b"junk".to_vec(),
            "failed to decompress snapshot: unexpected EOF".to_owned(),
        ),
        (Vec::new(), "failed to decompress snapshot: EOF".to_owned()),
        (
            vec![b'x'; 100],
            "failed to decompress snapshot: gzip: invalid header".to_owned(),
        ),
        (
            gzip(&[b'x'; 2000]),
            format!("{format_prefix}failed reading snapshot: archive/tar: invalid tar header"),
        ),
        (gzip(b""), format!("{integrity}file missing for \"meta.json\"")),
        (
            archive(&[("meta.json", meta), ("state.bin", &flipped), ("SHA256SUMS", list)]),
            format!("{integrity}hash check failed for \"state.bin\""),
        ),
        (
            archive(&[("meta.json", meta), ("x", b"y"), ("SHA256SUMS", list)]),
            format!("{format_prefix}unexpected file \"x\" in snapshot"),
        ),
        (
            archive(&[
                ("meta.json", meta),
                ("state.bin", state_bin),
                ("state.bin", state_bin),
            ]),
            format!("{format_prefix}unexpected file \"state.bin\" in snapshot"),
        ),
        (
            archive(&[("meta.json", meta), ("state.bin", state_bin)]),
            format!("{integrity}file missing for \"meta.json\""),
        ),
        (
            archive(&[("meta.json", meta), ("SHA256SUMS", list)]),
            format!("{integrity}file missing for \"state.bin\""),
        ),
        (
            archive_with_checksums(version.as_bytes(), state_bin),
            "Raft error when restoring snapshot: unsupported snapshot version 9".to_owned(),
        ),
        (
            archive_with_checksums(meta, &state_bin[..20]),
            format!(
                "Raft error when restoring snapshot: failed to write snapshot, size didn't match (20 != {})",
                state_bin.len()
            ),
        ),
    ] {
        assert_eq!(read_error(&archive), expected);
    }
    let trailing = [save(&state(3)), b"more".to_vec()].concat();
    assert_eq!(read_error(&trailing), "unexpected EOF");
    assert!(
        read_error(&archive_with_checksums(b"{", state_bin))
            .starts_with("failed to read snapshot file: failed to decode snapshot metadata: ")
    );
}

#[test]
fn lictor_snapshot_with_version_1_is_accepted() {
    let state = state(3);
    let files = files(&save(&state));
    let meta = String::from_utf8_lossy(&files[0].1).replace("\"Version\":2", "\"Version\":1");

    let contents = read(&archive_with_checksums(meta.as_bytes(), &files[1].1)[..]).unwrap();

    assert_eq!(contents.meta.version, 1);
    assert_eq!(rows(&contents.state), rows(&state));
}

#[test]
fn invalid_rows_are_rejected_despite_valid_checksums() {
    let files = files(&save(&state(2000)));
    let state_bin = &files[1].1;
    let with = |state_bin: &[u8]| {
        let mut meta: SnapshotMetadata = serde_json::from_slice(&files[0].1).unwrap();
        meta.size = i64::try_from(state_bin.len()).unwrap();
        archive_with_checksums(&serde_json::to_vec(&meta).unwrap(), state_bin)
    };
    assert!(read(&with(state_bin)[..]).is_ok());
    let mut other = state_bin.clone();
    *other.last_mut().unwrap() ^= 1;
    let twice = [&state_bin[..], &state_bin[20..]].concat();
    let with_index =
        b"\x81\xa9LastIndex\x01\x10\x82\xa3Key\xa3kvs\xa5Value\xcf\xff\xff\xff\xff\xff\xff\xff\xff";
    for bad in [
        &other[..],
        &twice,
        &state_bin[..state_bin.len() - 1],
        b"\x81\xa9LastIndex\x05\x02\x81\xa3Key\x05",
        b"\x81\xa9LastIndex\x05\x03\x80",
        b"\x81\xa9LastIndex\x05\x00\xc0",
        b"\x81\xa5Other\x05",
        b"garbage",
        with_index,
    ] {
        let message = read_error(&with(bad));
        assert!(
            message.starts_with("Raft error when restoring snapshot: "),
            "{message}"
        );
    }
}

#[test]
fn tar_padding_is_accepted() {
    let mut tar = Vec::new();
    std::io::copy(&mut flate2::read::GzDecoder::new(&save(&state(3))[..]), &mut tar).unwrap();
    tar.resize(10_240, 0);
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(&tar).unwrap();

    assert!(read(&encoder.finish().unwrap()[..]).is_ok());
}

#[test]
fn imports_consul_keys_sessions_and_catalog() {
    let contents = read(CONSUL).unwrap();
    let state = &contents.state;

    assert_eq!(contents.meta.index, 18);
    assert_eq!(state.newest_index(), 18);
    assert_eq!(state.kv_len(), 3);
    let key = state.kv_get(b"app/a").unwrap();
    assert_eq!(
        (key.value(), key.flags(), key.create_index(), key.modify_index()),
        (b"hello".into(), 42, 7, 7)
    );
    assert_eq!(state.kv_get(b"app/empty").unwrap().value(), b"");
    let held = state.kv_get(b"locks/l").unwrap();
    let holder = "ab7a8108-ec94-f3dd-7037-7caa4250eaed";
    assert_eq!(
        (held.session(), held.lock_index(), held.flags()),
        (Some(holder), 1, u64::MAX)
    );
    // Check the blocking-query indexes of the whole KV store, of a deleted key, and of a key under a deleted
    // prefix.
    assert_eq!(state.kv_list_index(b"").0, 14);
    assert_eq!(
        (state.kv_list_index(b"gone").0, state.kv_list_index(b"tree/a").0),
        (10, 12)
    );

    let session = state.session(SessionId::parse(holder).unwrap()).unwrap();
    assert_eq!(
        (session.name.as_str(), session.ttl.as_str(), session.ttl_ms),
        ("s1", "30s", 30_000)
    );
    assert_eq!((session.lock_delay_ns, session.behavior), (7_000_000_000, 1));
    assert_eq!(session.node_checks.as_ref().unwrap().items, ["serfHealth"]);
    let other = state.sessions().find(|session| session.name == "s2").unwrap();
    assert_eq!(other.service_checks[0].id, "service:web1");
    assert_eq!(other.node_checks.as_ref().map(|list| list.items.len()), Some(0));

    let node = state.node("ext").unwrap();
    assert_eq!(
        (node.address.as_str(), node.meta["m"].as_str(), node.modify_index),
        ("10.1.1.1", "1", 15)
    );
    let db = state.service("ext", "db1").unwrap();
    assert_eq!(
        (db.port, db.tags.join(","), db.meta["x"].as_str()),
        (5432, "p,q".to_owned(), "y")
    );
    let check = state.check("ext", "service:db1").unwrap();
    assert_eq!(
        (
            check.status.as_str(),
            check.output.as_str(),
            check.service_name.as_str()
        ),
        ("warning", "o", "db")
    );
    assert_eq!(state.table_indexes().sessions, 18);
    assert_eq!(state.verify(), Ok(()));
}

#[test]
fn unsupported_consul_records_are_reported() {
    let skipped = read(CONSUL).unwrap().skipped;

    let expected = [("Autopilot", 1), ("ChunkingState", 1), ("FederationState", 1)];
    assert_eq!(skipped, expected.map(|(name, count)| (name.to_owned(), count)));
}

#[test]
fn inspect_statistics_match_consul() {
    let sizes = KvBreakdownOptions {
        depth: 2,
        filter: String::new(),
    };

    let stats = inspect(CONSUL, Some(&sizes)).unwrap();

    let stat = |name: &str, count, sum_bytes| RecordStats {
        name: name.to_owned(),
        sum_bytes,
        count,
    };
    assert_eq!(stats.meta.id, "2-18-1795276046265");
    assert_eq!(stats.kinds[0].name, "Register");
    assert_eq!(stats.kinds.iter().map(|stat| stat.sum_bytes).sum::<u64>(), 7286);
    assert_eq!(
        stats.kinds[1..4],
        [
            stat("Index", 18, 513),
            stat("Session", 2, 369),
            stat("KVS", 3, 277)
        ]
    );
    assert_eq!(
        stats.keys,
        [
            stat("locks/l", 1, 124),
            stat("app/a", 1, 77),
            stat("app/empty", 1, 76)
        ]
    );
}

#[test]
fn inspect_groups_lictor_keys_by_prefix() {
    let archive = save(&state(100));
    let sizes = |depth, filter: &str| KvBreakdownOptions {
        depth,
        filter: filter.to_owned(),
    };

    let all = inspect(&archive[..], Some(&sizes(1, ""))).unwrap();
    let some = inspect(&archive[..], Some(&sizes(2, "dir1/key0000"))).unwrap();

    assert_eq!(
        all.kinds
            .iter()
            .map(|stat| (stat.name.as_str(), stat.count))
            .collect::<Vec<_>>(),
        [("KVS", 100)]
    );
    assert_eq!(
        all.keys
            .iter()
            .map(|stat| (stat.name.as_str(), stat.count))
            .collect::<Vec<_>>(),
        [("dir0", 50), ("dir1", 50)]
    );
    assert_eq!(some.keys.len(), 5);
    assert!(inspect(&archive[..], None).unwrap().keys.is_empty());
}
