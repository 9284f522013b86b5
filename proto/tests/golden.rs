//! Stored formats against golden files: every later version must read them, and write the same
//! bytes.
//!
//! `TIDEPOOL_WRITE_GOLDEN=1` writes the files. Use it only for a new version of a format: a changed
//! file means that existing stores cannot be read.

use std::fmt::Debug;
use std::path::PathBuf;

use tidepool_proto::body::check;
use tidepool_proto::manifest::Manifest;
use tidepool_proto::recipe::Recipe;
use tidepool_proto::sealed::SealedRecord;
use tidepool_proto::tree::{Meta, TreeNode};
use tidepool_proto::turn::{Conversation, TurnHeader, TurnRecord, hide_key};
use tidepool_proto::{DomainKey, FormatError, SandboxId};

use crate::common;

/// Reads a golden file. With `TIDEPOOL_WRITE_GOLDEN` set, first overwrites it with `now`.
#[expect(clippy::disallowed_methods, reason = "golden files lie on a disk")]
fn read_golden(file: &str, now: &[u8]) -> Vec<u8> {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR"))
        .join("tests/golden")
        .join(file);
    if std::env::var_os("TIDEPOOL_WRITE_GOLDEN").is_some() {
        std::fs::write(&path, now).unwrap();
    }
    std::fs::read(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()))
}

fn check_golden<T: PartialEq + Debug>(
    file: &str,
    value: &T,
    encoded: Vec<u8>,
    decode: impl Fn(&[u8]) -> Result<T, FormatError>,
) {
    let stored = read_golden(file, &encoded);
    assert_eq!(encoded, stored, "{file}: written differently");
    assert_eq!(&decode(&stored).unwrap(), value, "{file}: read differently");
    for cut in 0..stored.len() {
        assert!(decode(&stored[..cut]).is_err(), "{file}: cut at {cut}");
    }
    let mut longer = stored.clone();
    longer.push(0);
    assert!(decode(&longer).is_err(), "{file}: something follows");
    let mut version = stored;
    version[0] = 99;
    match decode(&version) {
        Err(FormatError::Version { found: 99, .. }) => {}
        other => panic!("{file}: {other:?}"),
    }
}

#[test]
fn records_equal_their_golden_files() {
    let recipe = common::recipe();
    check_golden("recipe.bin", &recipe, recipe.encode(), Recipe::decode);
    let node = common::node();
    check_golden("tree-node.bin", &node, node.encode(), TreeNode::decode);
    let meta = Meta {
        mode: 0o755,
        ..Meta::default()
    };
    let root = TreeNode::root(meta, Some(common::blob(1)));
    check_golden("tree-root.bin", &root, root.encode(), TreeNode::decode);
    let manifest = common::manifest();
    check_golden(
        "manifest.bin",
        &manifest,
        manifest.encode(),
        Manifest::decode,
    );
    let turn = common::turn();
    check_golden("turn-4.bin", &turn, turn.encode(), TurnRecord::decode);
    let mut turn = turn;
    turn.result.as_mut().unwrap().rerun = Some(b"{}".to_vec());
    check_golden("turn-5.bin", &turn, turn.encode(), TurnRecord::decode);
}

/// Returns the sample as records of version 2 have it.
fn turn_of_version_2() -> TurnRecord {
    let mut turn = common::turn();
    turn.conversation = Conversation::default();
    (turn.stats.observed_us, turn.stats.captured_us) = (0, 0);
    turn
}

#[test]
fn older_turn_records_are_read_without_their_later_fields() {
    let second = turn_of_version_2();
    let mut first = second.clone();
    let result = first.result.as_mut().unwrap();
    (result.truncated, result.request) = (false, None);
    let stored: [(&[u8], _); 2] = [
        (include_bytes!("golden/turn.bin"), first),
        (include_bytes!("golden/turn-2.bin"), second),
    ];
    for (stored, turn) in stored {
        assert_eq!(TurnRecord::decode(stored).unwrap(), turn);
        for cut in 0..stored.len() {
            assert!(TurnRecord::decode(&stored[..cut]).is_err(), "cut at {cut}");
        }
    }
}

#[test]
fn sealed_records_open_with_their_key() {
    let (key, sandbox) = (DomainKey::new([42; 32]), SandboxId([1; 16]));
    // The sealed bytes depend on the compressor's version, so only reading is checked.
    let turn = common::turn();
    // Version 3 is the sealed wrapper. This file wraps a record of version 2.
    let older = include_bytes!("golden/turn-3.bin");
    assert_eq!(TurnRecord::open(&key, older).unwrap(), turn_of_version_2());
    let stored = read_golden("turn-4-sealed.bin", &turn.seal(&key, sandbox, [8; 12]));
    assert_eq!(TurnRecord::open(&key, &stored).unwrap(), turn);
    let header = TurnHeader::decode(&stored).unwrap();
    assert_eq!(header.key, hide_key(&key, sandbox, &turn.key));
    assert_eq!(header.links, turn.links().collect::<Vec<_>>());

    let record = SealedRecord::seal("team".parse().unwrap(), &key, b"{}", [9; 12]);
    check_golden("sealed.bin", &record, record.encode(), |bytes| {
        let record = SealedRecord::decode(bytes)?;
        record.open(&key).map(|_| record)
    });
}

#[test]
fn chunk_bodies_equal_their_golden_files() {
    let key = DomainKey::new([42; 32]);
    // Too short to compress, so the bytes do not depend on the compressor's version.
    let plain = b"a chunk's plaintext";
    let name = key.name(plain);
    for (file, nonce) in [
        ("chunk-plain.bin", None),
        ("chunk-sealed.bin", Some([5; 12])),
    ] {
        let body = key.encode(&name, plain, &[], nonce);
        let stored = read_golden(file, &body);
        assert_eq!(body, stored, "{file}: written differently");
        check(&stored).unwrap();
        assert_eq!(key.open(&name, &stored).unwrap(), plain);
    }
    let links = [common::name(1), common::name(2)];
    let name = key.name_linked(plain, &links);
    for (file, nonce) in [
        ("chunk-linked.bin", None),
        ("chunk-linked-sealed.bin", Some([7; 12])),
    ] {
        let body = key.encode(&name, plain, &links, nonce);
        let stored = read_golden(file, &body);
        assert_eq!(body, stored, "{file}: written differently");
        assert_eq!(tidepool_proto::body::links(&stored).unwrap(), links);
        assert_eq!(key.open(&name, &stored).unwrap(), plain);
    }
    let plain = b"compressible ".repeat(1000);
    let name = key.name(&plain);
    for (file, nonce) in [
        ("chunk-compressed.bin", None),
        ("chunk-compressed-sealed.bin", Some([6; 12])),
    ] {
        let stored = read_golden(file, &key.encode(&name, &plain, &[], nonce));
        assert!(stored.len() < 200);
        check(&stored).unwrap();
        assert_eq!(key.open(&name, &stored).unwrap(), plain);
    }
}
