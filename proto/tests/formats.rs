//! Stored formats with arbitrary values and arbitrary bytes: values survive a round trip, and no
//! input panics.

use proptest::prelude::*;
use tidepool_proto::body::check;
use tidepool_proto::manifest::Manifest;
use tidepool_proto::recipe::Recipe;
use tidepool_proto::sealed::SealedRecord;
use tidepool_proto::tree::{TreeNode, valid_name};
use tidepool_proto::turn::{TurnHeader, TurnRecord};
use tidepool_proto::{DomainKey, SandboxId};

use crate::common;

/// Decodes `bytes` as every format. A decoded value must encode to the same bytes: equal values
/// have equal names.
fn decode_as_every_format(bytes: &[u8]) {
    if let Ok(r) = Recipe::decode(bytes) {
        assert_eq!(r.encode(), bytes);
        assert_eq!(r.segments.iter().map(|s| s.len()).sum::<u64>(), r.len());
    }
    if let Ok(n) = TreeNode::decode(bytes) {
        assert_eq!(n.encode(), bytes);
        let root = n.as_root().is_ok();
        assert!(n.entries.iter().all(|e| valid_name(&e.name) || root));
        assert!(n.entries.windows(2).all(|w| w[0].name < w[1].name));
    }
    if let Ok(m) = Manifest::decode(bytes) {
        assert_eq!(m.encode(), bytes);
    }
    if let Ok(t) = TurnRecord::decode(bytes) {
        match bytes[0] {
            // `encode` writes the newest version, so the bytes of an old record differ.
            1 | 2 => assert_eq!(TurnRecord::decode(&t.encode()).unwrap(), t),
            _ => assert_eq!(t.encode(), bytes),
        }
    }
    if let Ok(record) = SealedRecord::decode(bytes) {
        assert_eq!(record.encode(), bytes);
    }
    let _ = TurnHeader::decode(bytes);
    let _ = check(bytes);
    if let Ok(links) = tidepool_proto::body::links(bytes) {
        assert_eq!(tidepool_proto::body::is_linked(bytes), !links.is_empty());
    }
    let key = DomainKey::new([42; 32]);
    let _ = key.open(&key.name(b"x"), bytes);
    let _ = TurnRecord::open(&key, bytes);
}

fn samples() -> Vec<Vec<u8>> {
    let key = DomainKey::new([42; 32]);
    let plain = b"compressible ".repeat(100);
    let name = key.name(&plain);
    vec![
        common::recipe().encode(),
        common::node().encode(),
        common::manifest().encode(),
        common::turn().encode(),
        common::turn().seal(&key, SandboxId([1; 16]), [2; 12]),
        SealedRecord::seal("d".parse().unwrap(), &key, b"record", [3; 12]).encode(),
        key.encode(&name, &plain, &[], None),
        key.encode(&name, &plain, &[], Some([1; 12])),
        {
            let links = [common::name(1), common::name(2)];
            key.encode(&key.name_linked(&plain, &links), &plain, &links, None)
        },
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 512, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn recipe_survives_round_trip(r in common::any_recipe(200)) {
        prop_assert_eq!(Recipe::decode(&r.encode()).unwrap(), r);
    }

    #[test]
    fn node_survives_round_trip(n in common::any_node()) {
        prop_assert_eq!(TreeNode::decode(&n.encode()).unwrap(), n);
    }

    #[test]
    fn manifest_survives_round_trip(m in common::any_manifest()) {
        let bytes = m.encode();
        prop_assert_eq!(Manifest::decode(&bytes).unwrap(), m);
    }

    #[test]
    fn turn_record_survives_round_trip(t in common::any_turn()) {
        prop_assert_eq!(TurnRecord::decode(&t.encode()).unwrap(), t.clone());
        let key = DomainKey::new([42; 32]);
        let sealed = t.seal(&key, SandboxId([1; 16]), [2; 12]);
        let header = TurnHeader::decode(&sealed).unwrap();
        prop_assert_eq!((header.turn, header.checkpoint), (t.turn, t.checkpoint));
        prop_assert_eq!(header.links, t.links().collect::<Vec<_>>());
        prop_assert!(TurnRecord::open(&DomainKey::new([43; 32]), &sealed).is_err());
        prop_assert_eq!(TurnRecord::open(&key, &sealed).unwrap(), t);
    }

    /// Each link points at its name, and splitting a value anywhere loses no link.
    #[test]
    fn links_are_the_names_in_a_value(n in common::any_node(), at in any::<proptest::sample::Index>()) {
        let linked = n.encode_linked();
        prop_assert_eq!(&linked.bytes, &n.encode());
        for (at, name) in &linked.links {
            prop_assert_eq!(&linked.bytes[*at..*at + 32], &name.0);
        }
        let all: std::collections::BTreeSet<_> = linked.links.iter().map(|(_, n)| *n).collect();
        let cut = at.index(linked.bytes.len() + 1);
        let mut parts: std::collections::BTreeSet<_> = linked.within(0..cut).into_iter().collect();
        parts.extend(linked.within(cut..linked.bytes.len()));
        prop_assert_eq!(parts, all);
    }

    #[test]
    fn body_survives_round_trip(parts in proptest::collection::vec((any::<u8>(), 0..5000usize), 0..8), nonce in proptest::option::of(any::<[u8; 12]>()), key in any::<[u8; 32]>()) {
        let plain: Vec<u8> = parts.iter().flat_map(|(b, n)| vec![*b; *n]).collect();
        let key = DomainKey::new(key);
        let name = key.name(&plain);
        let body = key.encode(&name, &plain, &[], nonce);
        check(&body).unwrap();
        prop_assert_eq!(key.open(&name, &body).unwrap(), plain);
    }

    #[test]
    fn arbitrary_bytes_do_not_panic(mut bytes in proptest::collection::vec(any::<u8>(), 0..300), versioned in any::<bool>()) {
        if versioned && !bytes.is_empty() {
            // Formats use the versions 1 to 4.
            bytes[0] = 1 + bytes[0] % 4;
        }
        decode_as_every_format(&bytes);
    }

    #[test]
    fn mutated_formats_do_not_panic(which in 0..samples().len(), edits in proptest::collection::vec((any::<proptest::sample::Index>(), any::<u8>(), 0..4u8), 1..6)) {
        let mut bytes = samples().remove(which);
        for (at, value, how) in edits {
            if bytes.is_empty() {
                break;
            }
            let at = at.index(bytes.len());
            match how {
                0 => bytes[at] = value,
                1 => bytes[at] ^= 1 << (value % 8),
                2 => bytes.truncate(at),
                _ => bytes.insert(at, value),
            }
        }
        decode_as_every_format(&bytes);
        // Samples from 6 on are bare chunk bodies. Repair their checksum, to test the checks behind
        // it.
        if which >= 6 && bytes.len() > 16 {
            let at = bytes.len() - 16;
            let sum = blake3::hash(&bytes[..at]);
            bytes[at..].copy_from_slice(&sum.as_bytes()[..16]);
            decode_as_every_format(&bytes);
        }
    }
}

#[test]
fn any_changed_byte_does_not_panic() {
    for sample in samples() {
        for at in 0..sample.len() {
            for value in [0, 1, 2, 0x7f, 0x80, 0xff] {
                let mut bytes = sample.clone();
                bytes[at] = value;
                decode_as_every_format(&bytes);
            }
        }
    }
}
