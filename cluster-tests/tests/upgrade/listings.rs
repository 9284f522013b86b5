//! Compares the documents that a release has shown before the upgrade with the present ones.

use serde_json::Value;
use tidepool_cluster_tests::release::Release;
use tidepool_cluster_tests::{CommandOutput, TestHost};

use super::{LAST, run_line};

/// Fields that a document omits while they are empty, and that no upgrade may fill.
const OMITTED: [&str; 2] = ["incidents", "mask"];

/// The results of commands, which the upgrade must not change.
pub(super) struct Listings {
    results: Vec<(String, Value)>,
    /// The last release, if that has written them. Its command line works with the present daemon.
    neighbour: Option<Release>,
}

impl Listings {
    pub(super) fn record(host: &TestHost, commit: &str, lines: &[&str]) -> Self {
        let record = |line: &&str| ((*line).to_owned(), run_line(host, line));
        Self {
            results: lines.iter().map(record).collect(),
            neighbour: (commit == LAST).then(|| Release::find(LAST)),
        }
    }

    pub(super) fn check(&self, host: &TestHost) {
        for (line, before) in &self.results {
            assert_kept(before, &run_line(host, line));
            if let Some(release) = &self.neighbour {
                let output = host.command_of(Some(release), line.split(' ')).output();
                assert_eq!(
                    CommandOutput::from(output.unwrap()).json(),
                    *before,
                    "{line}"
                );
            }
        }
    }
}

/// Asserts that a present document has each value of a release's document. It may have new fields.
#[track_caller]
pub(super) fn assert_kept(before: &Value, after: &Value) {
    assert!(
        is_kept(before, after),
        "before: {before:#}\nafter: {after:#}"
    );
}

fn is_kept(before: &Value, after: &Value) -> bool {
    match (before, after) {
        (Value::Object(fields), Value::Object(_)) => {
            let mut names = fields.keys().map(String::as_str).chain(OMITTED);
            names.all(|name| is_kept(&before[name], &after[name]))
        }
        (Value::Array(before), Value::Array(after)) => {
            before.len() == after.len() && before.iter().zip(after).all(|(b, a)| is_kept(b, a))
        }
        _ => before == after,
    }
}

#[test]
fn document_may_only_gain_fields() {
    let parse = |text| serde_json::from_str::<Value>(text).unwrap();
    let before = parse(r#"[{"a": {"b": 1}}]"#);
    assert!(is_kept(&before, &parse(r#"[{"a": {"b": 1, "c": 2}}]"#)));
    for changed in [
        r#"[{"a": {"b": 2}}]"#,
        r#"[{"a": {}}]"#,
        r#"[{"a": {"b": 1}}, {}]"#,
        r#"[{"a": {"b": 1}, "incidents": [{}]}]"#,
    ] {
        assert!(!is_kept(&before, &parse(changed)), "{changed}");
    }
}
