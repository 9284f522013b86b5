//! The encodings and the single rules of the book of incidents. `incident_model.rs` tests their
//! interplay with crashes.

use serde_json::json;
use tidepool_proto::api::{Incident, IncidentKind, Incidents};
use tidepool_proto::turn::{ExecResult, ExitStatus, Output, TurnRecord, Verdict};
use tidepool_proto::{CheckpointId, TurnNo};
use tidepool_scheduler_core::incident_book::*;

/// Returns a turn's record with its page. With `end`, the record has a result.
pub(crate) fn write_turn(
    book: &mut IncidentBook,
    turn: TurnNo,
    end: Option<&CommandEnd>,
) -> (TurnRecord, Page) {
    let mut record = TurnRecord {
        turn,
        key: String::new(),
        command: String::new(),
        started_ms: 0,
        ended_ms: 0,
        verdict: Verdict::Clean,
        checkpoint: CheckpointId([0; 32]),
        evidence: Default::default(),
        stats: Default::default(),
        result: end.map(|_| ExecResult {
            status: ExitStatus::Code(0),
            stdout: Output::Inline(Vec::new()),
            stderr: Output::Inline(Vec::new()),
            truncated: false,
            request: None,
            rerun: None,
        }),
        conversation: Default::default(),
    };
    let page = book.write_page(turn, end);
    page.add_to(&mut record);
    (record, page)
}

fn build_masked(kind: IncidentKind) -> Incident {
    Incident::new(kind, true, "it happened")
}

#[test]
fn encodings_keep_the_fields_of_the_releases() {
    let list = json!([{"kind": "processes_lost", "masked": true, "message": "it happened"}]);
    let local = json!({"untold": {"incidents": list, "after": 4}, "mask": list});
    let (mut book, mut saved) = (IncidentBook::default(), SavedBook::default());
    book.note(build_masked(IncidentKind::ProcessesLost));
    assert!(book.save_over(&mut saved, TurnNo(4)));
    assert_eq!(json!(saved), local);
    assert_eq!(json!(book.write_page(TurnNo(5), None).save_mask()), list);

    // Release 0.6 has no `mask`, and its predecessors have neither field.
    let (newest, _) = write_turn(&mut IncidentBook::default(), TurnNo(4), None);
    let adopt = |local| {
        let saved = serde_json::from_value(local).unwrap();
        json!(IncidentBook::adopt(&saved, &SavedMask::default(), &newest).mask())
    };
    assert_eq!(adopt(json!({"untold": local["untold"]})), list);
    assert_eq!(adopt(json!({})), json!([]));
}

#[test]
fn empty_mask_needs_a_look_and_a_masked_state_does_not() {
    let mut book = IncidentBook::default();
    assert_eq!(book.vouch(Look::Complete), Some(Incidents::default()));
    assert_eq!(book.vouch(Look::Missed), None);
    book.note(build_masked(IncidentKind::HostFreeze));
    assert_eq!(book.vouch(Look::Missed).as_ref(), Some(book.mask()));
}

#[test]
fn repeated_incident_is_news_again_after_a_result() {
    let (mut book, mut saved) = (IncidentBook::default(), SavedBook::default());
    let starved = || build_masked(IncidentKind::HostShortage);
    for turn in [2, 3].map(TurnNo) {
        assert!(book.note(starved()) && book.save_over(&mut saved, TurnNo(1)));
        assert!(!book.note(starved()) && !book.save_over(&mut saved, TurnNo(1)));
        let end = CommandEnd {
            began: book.place_bookmark(),
            is_read: true,
            ..CommandEnd::default()
        };
        let (record, page) = write_turn(&mut book, turn, Some(&end));
        assert!(record.evidence.list_incidents().is_masked());
        book.note_commit(&page);
    }
}

#[test]
fn answer_lifts_only_earlier_failures_and_the_next_turn_makes_that_last() {
    let (mut book, mut saved) = (IncidentBook::default(), SavedBook::default());
    let early_call = book.place_bookmark();
    book.note(build_masked(IncidentKind::ModelUnreachable));
    book.save_over(&mut saved, TurnNo(1));
    let checkpoint = book.write_page(TurnNo(2), None).save_mask();
    book.note_model_answer(early_call);
    assert!(book.mask().is_masked());

    book.note_model_answer(book.place_bookmark());
    let (newest, page) = write_turn(&mut book, TurnNo(3), None);
    assert!(page.needs_checkpoint(&checkpoint));
    let adopted = IncidentBook::adopt(&saved, &checkpoint, &newest);
    for next in [book, adopted, IncidentBook::restore(&checkpoint, &newest)] {
        assert!(next.mask().is_empty() && next.list_unreported().is_empty());
    }
    let fork = IncidentBook::branch(&checkpoint, TurnNo(1));
    assert!(fork.mask().is_masked());
}
