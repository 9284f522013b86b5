//! The reservations of a team, in both of their forms.

use std::collections::BTreeMap;

use tidepool_proto::reservations::{Reservation, decode_items, encode_items, name_sealed_row};
use tidepool_proto::wire::request::change_reservations::Change;
use tidepool_proto::wire::request::{ChangeReservations, WriteRow};
use tidepool_proto::{RefusalReason, SandboxId};
use tidepool_store_state_machine::op::Op;

use crate::common::Memory;

const BEYOND: Option<RefusalReason> = Some(RefusalReason::BeyondQuota);
const OTHER_FORM: Option<RefusalReason> = Some(RefusalReason::OtherReservations);

/// The team may have two sandboxes with 10 bytes together.
fn build(change: Change, id: u8, memory_bytes: u64) -> ChangeReservations {
    let reservation = Reservation {
        cpu_millis: 1000,
        memory_bytes,
        since_ms: 1,
    };
    ChangeReservations {
        team: "red".into(),
        change: change.into(),
        items: encode_items(&BTreeMap::from([(SandboxId([id; 16]), reservation)])).into(),
        sandboxes: Some(2),
        memory_bytes: Some(10),
        ..ChangeReservations::default()
    }
}

/// Returns the reason of the refusal.
fn run(state: &mut Memory, op: Op) -> Option<RefusalReason> {
    state.run_meta(op).err().map(|e| e.reason.unwrap())
}

fn apply(state: &mut Memory, change: Change, id: u8, memory: u64) -> Option<RefusalReason> {
    run(state, Op::ChangeReservations(build(change, id, memory)))
}

fn write_sealed_row(state: &mut Memory, version: u8) -> Option<RefusalReason> {
    let row = WriteRow {
        key: name_sealed_row("red"),
        version: version.into(),
        value: vec![version].into(),
        ..WriteRow::default()
    };
    run(state, Op::WriteRow(row))
}

#[test]
fn quota_is_exact_and_nothing_stays_after_the_last_release() {
    let state = &mut Memory::default();
    assert_eq!(apply(state, Change::Reserve, 1, 6), None);
    assert_eq!(apply(state, Change::Reserve, 1, 6), None);
    assert_eq!(apply(state, Change::Reserve, 2, 5), BEYOND);
    assert_eq!(apply(state, Change::Reserve, 2, u64::MAX), BEYOND);
    assert_eq!(apply(state, Change::Reserve, 2, 4), None);
    assert_eq!(apply(state, Change::Reserve, 3, 0), BEYOND);
    assert_eq!(apply(state, Change::Insist, 3, u64::MAX), None);
    // A reservation that does not grow is renewed, also beyond the quota.
    assert_eq!(apply(state, Change::Reserve, 1, 5), None);
    assert_eq!(apply(state, Change::ReleaseUnchanged, 3, 1), None);
    assert_eq!(apply(state, Change::Reserve, 1, 6), BEYOND);
    assert_eq!(apply(state, Change::ReleaseUnchanged, 3, u64::MAX), None);
    assert_eq!(apply(state, Change::Reserve, 1, 6), None);
    let mut cleared = state.clone();
    assert_eq!(apply(&mut cleared, Change::Clear, 0, 0), None);
    for id in [1, 2, 2] {
        assert_eq!(apply(state, Change::Release, id, 0), None);
    }
    assert!(state.0.is_empty() && cleared.0.is_empty());
}

#[test]
fn late_release_spares_a_younger_reservation() {
    let state = &mut Memory::default();
    let mut younger = build(Change::Reserve, 1, 10);
    let mut items = decode_items(&younger.items).unwrap();
    items.values_mut().for_each(|item| item.since_ms += 1);
    younger.items = encode_items(&items).into();
    assert_eq!(run(state, Op::ChangeReservations(younger)), None);
    assert_eq!(apply(state, Change::Release, 1, 10), None);
    assert_eq!(apply(state, Change::Reserve, 2, 1), BEYOND);
}

#[test]
fn sealed_row_and_open_reservations_exclude_each_other() {
    let state = &mut Memory::default();
    let replace = |version: u8| {
        Op::ChangeReservations(ChangeReservations {
            replaced: vec![version].into(),
            ..build(Change::Insist, 1, 10)
        })
    };
    assert_eq!(write_sealed_row(state, 2), None);
    assert_eq!(run(state, replace(1)), None);
    assert_eq!(apply(state, Change::Reserve, 2, 1), OTHER_FORM);
    assert_eq!(run(state, replace(2)), None);
    assert_eq!(apply(state, Change::Reserve, 2, 1), BEYOND);
    assert_eq!(write_sealed_row(state, 3), OTHER_FORM);
    assert_eq!(apply(state, Change::Release, 1, 0), None);
    // A late copy of the replacement brings nothing back.
    assert_eq!(run(state, replace(2)), None);
    assert_eq!(write_sealed_row(state, 3), None);
}
