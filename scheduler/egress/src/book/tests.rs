//! Single situations of a book. `model` draws long histories.

use super::*;
use crate::fingerprint::Content;

/// Builds an entry from `METHOD PATH BODY`. The digits of the body are its id.
pub(super) fn build_entry(request: &str, commands: &[&str]) -> Entry {
    let [method, path, body] = Vec::from_iter(request.splitn(3, ' '))[..] else {
        panic!("{request} is no request");
    };
    let checksum = body
        .bytes()
        .fold(0, |sum: u32, b| sum.rotate_left(5) ^ u32::from(b));
    Entry {
        info: WriteInfo {
            method: method.into(),
            host: "a.test".into(),
            path: path.into(),
            commands: commands.iter().map(|key| key.to_string()).collect(),
            ..WriteInfo::default()
        },
        fingerprint: request.into(),
        content: Some(Content {
            hash: request.into(),
            outline: body.replace(|c: char| c.is_ascii_digit(), ""),
            parts: [("the body".into(), checksum)].into(),
        }),
        has_response: true,
        ..Entry::default()
    }
}

/// Tries a write of the command `key`, or of no command. A new write is answered.
fn try_write(book: &mut Book, key: &str, request: &str) -> Result<&'static str, Refusal> {
    let new = build_entry(request, &Vec::from_iter(key.split_whitespace()));
    let (number, outcome) = match book.admit(new)? {
        Admission::New(entry) => (entry.info.number, "sent"),
        Admission::Replay(entry) => (entry.info.number, "replayed"),
    };
    book.find_entry(number).unwrap().info.state = WriteState::Answered;
    book.close(number);
    Ok(outcome)
}

#[track_caller]
fn expect(book: &mut Book, key: &str, steps: &[(&str, &str)]) {
    for (request, expected) in steps {
        let outcome = try_write(book, key, request).unwrap_or_else(|refusal| refusal.effect);
        assert_eq!(outcome, *expected, "{request}");
    }
}

fn restore(book: &Book, mark: &LedgerMark) -> Book {
    let start = Start {
        sandbox: "box".into(),
        epoch: book.start.epoch + 1,
        mark: serde_json::from_str(&serde_json::to_string(mark).unwrap()).unwrap(),
        first_deferred: Some(1),
    };
    Book::new(book.entries.values().cloned().collect(), start)
}

fn restore_before(writes: &[(&str, &str)]) -> Book {
    let mut book = Book::default();
    for (key, request) in writes {
        expect(&mut book, key, &[(request, "sent")]);
    }
    restore(&book, &LedgerMark::default())
}

fn list_waiting(book: &Book) -> Vec<u64> {
    book.list_waiting().map(|info| info.number).collect()
}

#[test]
fn each_unseen_write_is_replayed_once_across_checkpoints() {
    let (a, b) = ("POST /a x", "POST /b x");
    let mut book = restore_before(&[("k", a), ("k", a), ("k", b)]);
    expect(&mut book, "k", &[(b, "replayed")]);
    let mark = book.take_mark();
    let steps = [(a, "replayed"), (a, "replayed"), (a, "sent"), (b, "sent")];
    expect(&mut restore(&book, &mark), "k", &steps);
}

#[test]
fn retries_of_a_repetition_that_failed_halfway_send_nothing_twice() {
    let (pay, mail) = ("POST /pay x", "POST /mail x");
    let mut book = restore_before(&[("k", pay), ("k", mail)]);
    for key in ["first", "second"] {
        expect(&mut book, key, &[(pay, "replayed")]);
        book.end_command(key, false);
    }
    let mark = book.take_mark();
    let mut book = restore(&book, &mark);
    expect(&mut book, "third", &[(pay, "replayed"), (mail, "replayed")]);
    book.end_command("third", false);
    expect(&mut book, "new", &[(pay, "sent")]);

    let mut book = restore_before(&[("k", pay), ("k", mail)]);
    expect(
        &mut book,
        "k",
        &[(pay, "replayed"), ("DELETE /pay x", "sent")],
    );
    book.end_command("k", false);
    expect(&mut book, "retry", &[(pay, "answered")]);
}

#[test]
fn write_that_the_server_denied_is_sent_again() {
    let mut book = Book::default();
    expect(&mut book, "k", &[("POST /a x", "sent")]);
    book.find_entry(1).unwrap().info.status = Some(401);
    let mut book = restore(&book, &LedgerMark::default());
    expect(&mut book, "k", &[("POST /a x", "sent")]);
}

#[test]
fn unseen_write_that_replaces_an_earlier_one_is_found() {
    let writes = [
        "PUT /flag on",
        "POST /log a",
        "POST /log b",
        "PUT /flag off",
    ];
    let book = restore_before(&writes.map(|write| ("k", write)));
    assert_eq!(
        [1, 2, 4].map(|n| book.find_overwrite(n)),
        [Some(4), None, None]
    );
}

#[test]
fn refusal_names_the_difference_and_outlasts_its_command() {
    let mut book = restore_before(&[("k", "POST /order x"), ("k", "POST /mail/brave at 1")]);
    expect(&mut book, "k", &[("POST /order x", "replayed")]);
    let refusal = try_write(&mut book, "k", "POST /mail/calm at 2").unwrap_err();
    for part in ["differs in the path, the body;", "resolve box 2 --as done"] {
        assert!(refusal.text.contains(part), "{refusal}");
    }
    assert!(book.end_command("k", true).is_empty());
    let retry = [
        ("POST /order x", "answered"),
        ("POST /mail/keen at 3", "differs"),
    ];
    expect(&mut book, "retry", &retry);
    assert_eq!(list_waiting(&book), [2]);
    book.find_entry(2).unwrap().info.resolution = Some(Resolution::Repeat);
    expect(
        &mut book,
        "retry",
        &retry.map(|(request, _)| (request, "sent")),
    );
    assert!(list_waiting(&book).is_empty());
}

#[test]
fn write_that_a_successful_rerun_left_out_is_neither_replayed_nor_repeated() {
    let mut book = restore_before(&[("k", "PUT /flag on1")]);
    assert!(book.end_command("other", true).is_empty());
    assert!(book.end_command("k", false).is_empty());
    assert_eq!(book.end_command("k", true).len(), 1);
    expect(&mut book, "next", &[("PUT /flag off", "sent")]);
    assert!(list_waiting(&book).is_empty());
    let again = [("PUT /flag on1", "answered"), ("PUT /flag on2", "differs")];
    expect(&mut book, "next", &again);
}

#[test]
fn later_write_to_the_host_or_a_decision_ends_the_replay() {
    let mut book = restore_before(&[("k", "DELETE /lock x")]);
    let steps = [("PUT /lock x", "sent"), ("DELETE /lock x", "answered")];
    expect(&mut book, "next", &steps);
    let mut book = restore_before(&[("k", "DELETE /lock x")]);
    book.find_entry(1).unwrap().info.resolution = Some(Resolution::Done);
    expect(&mut book, "next", &[("DELETE /lock x", "answered")]);
}

#[test]
fn heartbeat_neither_blocks_other_paths_nor_ends_their_replay() {
    let (beat, issue) = ("POST /alive x", "POST /issues a");
    let mut book = restore_before(&[("", "POST /beat 1"), ("", beat), ("k", beat), ("k", issue)]);
    let beats = [(beat, "replayed"), (beat, "replayed"), (beat, "sent")];
    expect(&mut book, "k", &beats);
    let rest = [
        ("POST /beat 2", "differs"),
        (issue, "replayed"),
        ("POST /pulls b", "sent"),
    ];
    expect(&mut book, "k", &rest);
    expect(
        &mut book,
        "next",
        &[(issue, "sent"), ("POST /beat 3", "differs")],
    );
    assert_eq!(list_waiting(&book), [1]);
}

#[test]
fn agent_goes_on_to_other_paths_after_a_refused_tool_call() {
    let mut book = restore_before(&[("agent", "POST /log 1")]);
    let steps = [
        ("POST /log 2", "differs"),
        ("POST /issues a", "sent"),
        ("POST /issues a", "sent"),
    ];
    expect(&mut book, "agent", &steps);
}

#[test]
fn write_that_a_checkpoint_cut_is_replayed_and_lets_the_next_pass() {
    let mut book = Book::default();
    book.admit(build_entry("POST /report a", &["k"])).unwrap();
    let mark = book.take_mark();
    book.find_entry(1).unwrap().info.state = WriteState::Answered;
    expect(
        &mut restore(&book, &mark),
        "k",
        &[("POST /report a", "replayed")],
    );
    expect(
        &mut restore(&book, &mark),
        "k",
        &[("POST /report b", "sent")],
    );
}

#[test]
fn only_settled_writes_before_all_checkpoints_expire() {
    let mut book = Book::default();
    let marks = ["POST /a 1", "POST /b 1", "POST /c 1"].map(|request| {
        expect(&mut book, "k", &[(request, "sent")]);
        book.take_mark()
    });
    book.find_entry(1).unwrap().info.state = WriteState::Unknown;
    let expired = book.take_expired(&marks[1..]);
    assert_eq!(Vec::from_iter(expired.iter().map(|e| e.info.number)), [2]);
    // Without a restore, a hang-up holds back only an equal write.
    expect(
        &mut book,
        "k",
        &[("POST /a 1", "unknown"), ("POST /a 2", "sent")],
    );
}

#[test]
fn marks_and_entries_of_release_0_4_keep_their_guards() {
    for (guard, state, outcomes) in [
        ("host", "answered", ["differs", "differs", "replayed"]),
        ("contested", "answered", ["differs", "differs", "replayed"]),
        ("endpoint", "answered", ["sent", "differs", "answered"]),
        ("equal", "answered", ["sent", "sent", "answered"]),
        ("equal", "unknown", ["sent", "unknown", "unknown"]),
    ] {
        let entry = serde_json::json!({
            "info": {
                "number": 1, "time_ms": 1, "after_turn": 1, "commands": ["k"], "method": "POST",
                "host": "a.test", "port": 0, "path": "/pay", "state": state,
            },
            "version": 3, "fingerprint": "POST /pay a", "has_response": true,
            "was_deferred": false, "delivered_in": 1,
        });
        let mark = serde_json::json!({"last": 1, "unseen": {guard: [1]}});
        let start = Start {
            epoch: 2,
            mark: serde_json::from_value(mark).unwrap(),
            ..Start::default()
        };
        let mut book = Book::new(vec![serde_json::from_value(entry).unwrap()], start);
        if guard == "contested" {
            assert!(book.end_command("k", true).is_empty());
        }
        let requests = ["PUT /other a", "POST /pay b", "POST /pay a"];
        expect(
            &mut book,
            "next",
            &Vec::from_iter(requests.into_iter().zip(outcomes)),
        );
    }
}
