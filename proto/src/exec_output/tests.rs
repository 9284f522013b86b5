use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;

use super::stream::HELD_BYTES;
use super::*;
use crate::api::OutputStream::{Stderr, Stdout};
use crate::api::{ExecEvent, ExecRequest, JobInfo, OutputStream};
use crate::ids::TurnNo;
use crate::turn::{Evidence, TurnStats};

fn start(resumed: bool) -> Vec<ExecEvent> {
    vec![ExecEvent::Started {
        key: "k".into(),
        turn: TurnNo(2),
        replayed: false,
        resumed,
        inherited: false,
        output_changed: false,
        pid: Some(7),
    }]
}

/// Sends bytes in pieces that fit no block.
fn print(stream: OutputStream, offset: usize, bytes: impl AsRef<[u8]>) -> Vec<ExecEvent> {
    let pieces = bytes
        .as_ref()
        .chunks(30_001)
        .zip((offset..).step_by(30_001));
    let build = |(bytes, at)| stream.build_event(Some(at as u64), STANDARD.encode(bytes));
    pieces.map(build).collect()
}

fn exit() -> Vec<ExecEvent> {
    let turn = json!({
        "turn": 2, "key": "k", "command": "", "started_ms": 0, "ended_ms": 0, "verdict": "clean",
        "checkpoint": "0".repeat(64), "evidence": Evidence::default(),
        "stats": TurnStats::default(), "record_bytes": 0,
    });
    let line = json!({"type": "exit", "status": {"code": 0}, "turn": turn});
    vec![serde_json::from_value(line).unwrap()]
}

fn make_noise(len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    blake3::Hasher::new().finalize_xof().fill(&mut bytes);
    bytes
}

fn relay(events: &[ExecEvent]) -> Vec<ExecEvent> {
    let mut relay = OutputRelay::default();
    events.iter().flat_map(|e| relay.pass(e.clone())).collect()
}

/// The result of a client, and how often each of its streams began again.
#[derive(Debug, Default, PartialEq)]
struct Collected {
    streams: [Vec<u8>; 2],
    restarts: [usize; 2],
    truncated: bool,
    changed: bool,
}

/// Reads as a client that compares nothing: it only obeys `started`.
fn collect_plainly(events: &[ExecEvent]) -> Collected {
    let mut all = Collected::default();
    for event in events[1..].iter().cloned() {
        match event {
            ExecEvent::Started { resumed, .. } => {
                assert!(!resumed);
                all.streams = Default::default();
                all.restarts = all.restarts.map(|count| count + 1);
            }
            ExecEvent::Stdout { data, .. } => all.streams[0].extend(STANDARD.decode(data).unwrap()),
            ExecEvent::Stderr { data, .. } => all.streams[1].extend(STANDARD.decode(data).unwrap()),
            ExecEvent::Exit {
                truncated,
                output_changed,
                ..
            } => (all.truncated, all.changed) = (truncated, output_changed),
            ExecEvent::Error { error } => panic!("{error}"),
        }
    }
    all
}

fn collect(mut reader: OutputReader, events: &[ExecEvent]) -> Collected {
    let mut all = Collected::default();
    for event in events.iter().flat_map(|e| reader.read(e.clone()).unwrap()) {
        match event {
            ReadEvent::Output(stream, bytes) => all.streams[stream as usize].extend(bytes),
            ReadEvent::Changed { stream, .. } => {
                all.streams[stream as usize].clear();
                all.restarts[stream as usize] += 1;
            }
            ReadEvent::Gap => all.truncated = true,
            ReadEvent::Exit {
                truncated,
                output_changed,
                ..
            } => (all.truncated, all.changed) = (all.truncated || truncated, output_changed),
            ReadEvent::Started { .. } | ReadEvent::Error(_) => {}
        }
    }
    all
}

/// Returns a reader's result. A relay must not change it, and must give it to every client.
fn read_everywhere(answers: &[Vec<ExecEvent>]) -> Collected {
    let events = [start(false), answers.concat(), exit()].concat();
    let read = collect(OutputReader::default(), &events);
    let relayed = relay(&events);
    assert!(collect(OutputReader::default(), &relayed) == read);
    assert!(relay(&relayed) == relayed);
    let plain = collect_plainly(&relayed);
    assert!(plain.streams == read.streams);
    assert_eq!(plain.changed, read.changed);
    read
}

#[test]
fn output_goes_on_silently_only_if_it_begins_with_the_shown_bytes() {
    for resumed in [true, false] {
        for (new, changed) in [
            ("id 17\nend", false),
            ("id 17\n", false),
            ("id 42\nend", true),
            ("id 18\n", true),
            ("id 1", true),
            ("", true),
        ] {
            let (old, again) = (print(Stdout, 0, "id 17\n"), print(Stdout, 0, new));
            let read = read_everywhere(&[old, start(resumed), again]);
            assert_eq!(read.streams[0], new.as_bytes(), "{resumed}");
            assert_eq!(read.restarts, [changed.into(), 0], "{new} {resumed}");
            assert_eq!((read.changed, read.truncated), (changed, false));
        }
    }
}

#[test]
fn difference_in_one_stream_leaves_the_other_whole() {
    let old = [print(Stdout, 0, "data"), print(Stderr, 0, "1 s")].concat();
    let new = [print(Stdout, 0, "data, more"), print(Stderr, 0, "2 s")].concat();
    let read = read_everywhere(&[old, start(true), new, print(Stdout, 10, "!")]);
    assert_eq!(read.streams, [&b"data, more!"[..], b"2 s"]);
    assert_eq!(read.restarts, [0, 1]);
}

#[test]
fn second_failover_is_compared_with_all_that_was_shown() {
    for (first, second) in [(true, true), (true, false), (false, true), (false, false)] {
        for (last, changed) in [("abcde", false), ("abXde", true)] {
            let read = read_everywhere(&[
                print(Stdout, 0, "abcd"),
                start(first),
                print(Stdout, 0, "ab"),
                start(second),
                print(Stdout, 0, last),
            ]);
            assert_eq!(read.streams[0], last.as_bytes());
            assert_eq!(read.changed, changed, "{first} {second}");
        }
    }
}

#[test]
fn one_different_byte_is_found_anywhere_in_long_output() {
    let (old, from) = (make_noise(500_000), 10_000);
    for at in [
        None,
        Some(12_288),
        Some(200_000),
        Some(440_000),
        Some(499_999),
    ] {
        let mut new = make_noise(600_000);
        at.into_iter().for_each(|at| new[at] ^= 1);
        // The sandbox has kept only the end of the output.
        let again = print(Stdout, from, &new[from..]);
        let read = read_everywhere(&[print(Stdout, 0, &old), start(true), again]);
        assert!(read.streams[0] == new[at.map_or(0, |_| from)..], "{at:?}");
        assert_eq!([read.changed, read.truncated], [at.is_some(); 2]);
    }
}

#[test]
fn late_difference_gives_the_end_of_the_output_and_says_so() {
    let old = make_noise(2 * HELD_BYTES + 100_000);
    let mut new = old.clone();
    *new.last_mut().unwrap() ^= 1;
    let answers = [print(Stdout, 0, &old), start(true), print(Stdout, 0, &new)];
    let events = [start(false), answers.concat(), exit()].concat();
    let read = collect_plainly(&relay(&events));
    assert!(read.streams[0].len() >= HELD_BYTES && new.ends_with(&read.streams[0]));
    assert!(read.changed && read.truncated);
}

#[test]
fn missing_bytes_are_reported_as_a_gap() {
    let read = read_everywhere(&[print(Stdout, 0, "ab"), start(true), print(Stdout, 5, "f")]);
    assert_eq!(read.streams[0], b"abf");
    assert!(read.truncated && !read.changed);
}

#[test]
fn late_reader_compares_only_the_bytes_that_it_has_shown() {
    let job = JobInfo {
        request: ExecRequest::default(),
        pid: 7,
        stdin_bytes: 0,
        stdout_bytes: 3,
        stderr_bytes: 9,
    };
    for (new, shown, changed) in [("ABCdef", "def", false), ("abcXef", "abcXef", true)] {
        let answers = [print(Stdout, 0, "abcde"), print(Stdout, 0, new)];
        let events = [start(true), answers.join(&start(true)[..]), exit()].concat();
        let read = collect(OutputReader::after(&job), &events);
        assert_eq!(read.streams[0], shown.as_bytes());
        assert_eq!((read.changed, read.truncated), (changed, false));
    }
}
