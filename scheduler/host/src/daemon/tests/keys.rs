//! Idempotency keys.

use serde_json::json;
use tidepool_host_client::calls;
use tidepool_proto::api::IncidentKind;
use tidepool_proto::{ErrorKind, ErrorReason};

use super::rig::{Rig, parse};

#[test]
fn journaled_key_with_another_command_is_refused() {
    let rig = Rig::start();
    rig.create("a", json!({})).unwrap();
    let run = |line| rig.exec("a", line, json!({"key": "k"}));
    assert!(!run("touch one").unwrap().is_replayed);
    let refusal = run("touch two").unwrap_err();
    assert_eq!(refusal.kind, ErrorKind::Conflict);
    for part in [
        "key k belongs to another command",
        r#"turn 2 ran "touch one""#,
    ] {
        assert!(refusal.message.contains(part), "{refusal}");
    }
    assert!(run("touch one").unwrap().is_replayed);
    assert_eq!(rig.exec("a", "ls", json!({})).unwrap().output, "one\n");
}

#[test]
fn key_that_a_rollback_has_undone_is_masked_or_refused() {
    let rig = Rig::start();
    rig.create("a", json!({})).unwrap();
    // Returns whether each incident of a replay is masked.
    let replay = |line: &str, refuse_undone: bool| {
        let key = if line == "ls" { "grade" } else { "solve" };
        let answer = rig.exec(
            "a",
            line,
            json!({"key": key, "refuse_undone": refuse_undone}),
        )?;
        let incidents = answer.turn.incidents.iter();
        let replays = incidents.filter(|incident| incident.kind == IncidentKind::Replay);
        Ok::<_, tidepool_proto::api::ApiError>(Vec::from_iter(replays.map(|own| own.masked)))
    };
    let replay_both = || ["touch answer", "ls"].map(|line| replay(line, false).unwrap());
    let roll_back = |turn: &str| {
        rig.ask(calls::roll_back("a", &parse(json!({"checkpoint": turn}))))
            .unwrap();
    };
    assert_eq!(replay_both(), [[false; 0]; 2]);
    assert_eq!(replay_both(), [[false]; 2]);
    // The grade has changed nothing, so its checkpoint is the state before it.
    roll_back("@2");
    assert_eq!(replay_both(), [[false], [true]]);
    roll_back("@1");
    assert_eq!(replay("touch answer", false).unwrap(), [true]);
    let refusal = replay("touch answer", true).unwrap_err();
    assert_eq!(refusal.kind, ErrorKind::Conflict);
    assert_eq!(refusal.reason, Some(ErrorReason::RolledBack));
    let next = rig.exec("a", "ls", json!({})).unwrap();
    assert_eq!(
        (next.output.as_str(), next.turn.incidents.iter().count()),
        ("", 0)
    );
    roll_back("@2");
    assert_eq!(replay("touch answer", true).unwrap(), [false]);
}

#[test]
fn key_of_a_creation_finds_its_sandbox_only_for_the_same_request() {
    let rig = Rig::start();
    let first = rig.create("a", json!({"key": "k"})).unwrap();
    assert_eq!(rig.create("a", json!({"key": "k"})).unwrap().id, first.id);
    for other in [json!({"key": "k", "pids": 9}), json!({"key": "other"})] {
        assert_eq!(
            rig.create("a", other).unwrap_err().kind,
            ErrorKind::Conflict
        );
    }
    let taken = rig.create("a", json!({})).unwrap_err();
    assert!(taken.message.contains("choose another name"), "{taken}");
}
