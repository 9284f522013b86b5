//! Examples of messages in text files: a line with the message as Rust prints it, then a line with
//! its bytes in hex. Tests of `proto` and of `store/state-machine` include this file.

use std::collections::BTreeSet;
use std::fmt::Debug;

use prost::Message;
use prost::encoding::{WireType, decode_key, encode_key};

/// Fields that are newer than some examples. Those must read them as unset.
const UNSET_FIELDS: [&str; 19] = [
    ", restart_s: 0, forget_after_s: 0",
    ", connected: []",
    ", features: []",
    ", needs: []",
    ", lacks_features: false",
    ", is_draining: false",
    ", load: None",
    ", loads: []",
    ", expected_version: None",
    ", image: 0",
    ", images: None",
    ", reason: 0",
    ", host_domain: \"\"",
    ", foreign_bytes: 0",
    ", is_failing: false",
    ", start_slots: 0",
    ", owners: []",
    ", version: \"\"",
    ", lens: b\"\"",
];

/// Checks that each example's bytes decode to its message and back, and that every operation of
/// the message has an example.
pub(crate) fn check_examples<M: Message + Default + Debug>(examples: &str) {
    let mut tags = BTreeSet::new();
    let lines: Vec<&str> = examples.lines().collect();
    for example in lines.chunks(2) {
        let [text, hex] = example else {
            panic!("{example:?} has no bytes");
        };
        let bytes = hex::decode(hex.trim()).unwrap();
        let message = M::decode(&*bytes).unwrap();
        let mut printed = format!("{message:?}");
        for field in UNSET_FIELDS.iter().filter(|field| !text.contains(**field)) {
            printed = printed.replace(field, "");
        }
        assert_eq!(printed, *text, "read differently");
        assert_eq!(
            message.encode_to_vec(),
            bytes,
            "{text}: written differently"
        );
        tags.insert(decode_key(&mut &*bytes).unwrap().0);
    }
    for tag in 1..=400 {
        let mut field = Vec::new();
        encode_key(tag, WireType::LengthDelimited, &mut field);
        field.push(0);
        // A decoder skips an unknown tag, which leaves an empty message.
        let is_known = M::decode(&*field).map_or(true, |message| message.encoded_len() > 0);
        assert_eq!(is_known, tags.contains(&tag), "an example for tag {tag}");
    }
}
