//! Reads of a group's state on this node, and the handling of failures, for the tasks of `upkeep`.

use parking_lot::Mutex;
use tidepool_proto::{ErrorKind, GroupId};
use tidepool_store_state_machine::retention::RetentionRules;
use tidepool_store_state_machine::{KvRead, ReadError, keys};

use crate::context::NodeContext;
use crate::request_error::RequestError;

/// A task reports a failure after so many in a row. Single ones are part of every election.
const LASTING_FAILURES: u32 = 3;

/// A key without its prefix, and its value.
pub(super) type Row = (Vec<u8>, Vec<u8>);

/// This node's replica of a group.
pub(super) struct LocalGroup<'a>(pub(super) &'a NodeContext, pub(super) GroupId);

impl KvRead for LocalGroup<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ReadError> {
        let row = self.0.db.get_state(self.1, key);
        row.map_err(|e| ReadError(e.to_string()))
    }
}

impl LocalGroup<'_> {
    /// Reads up to `limit` rows with a prefix, behind the one whose key ends in `after`. Leaves
    /// damaged rows out: nothing expires that cannot be read.
    pub(super) fn read_page(
        &self,
        prefix: &[u8],
        after: &[u8],
        limit: usize,
    ) -> Result<Vec<Row>, RequestError> {
        let (from, mut rows) = ([prefix, after].concat(), Vec::new());
        self.0.db.scan_state(self.1, prefix, &from, |key, value| {
            if let Some(value) = value.ok().filter(|_| key != from) {
                rows.push((key[prefix.len()..].to_vec(), value));
            }
            rows.len() < limit
        })?;
        Ok(rows)
    }
}

pub(super) fn leads_group(context: &NodeContext, group: GroupId) -> bool {
    let statuses = context.driver.statuses();
    statuses.iter().any(|s| s.group == group && s.leads)
}

/// Reads the rules from this node's replica, which may be behind. No deletion may rest on them.
pub(crate) fn load_local_rules(context: &NodeContext) -> Result<RetentionRules, RequestError> {
    let row = context.meta().get(&keys::retention_rules())?;
    let rules = row.map(|row| RetentionRules::decode(&row)).transpose()?;
    Ok(rules.unwrap_or_default())
}

/// Treats the refusal of a command that was decided on an outdated state as no result. The next
/// pass decides anew.
pub(super) fn skip_outdated<T>(result: Result<T, RequestError>) -> Result<Option<T>, RequestError> {
    match result {
        Err(e) if matches!(e.kind(), ErrorKind::Conflict | ErrorKind::NotFound) => Ok(None),
        other => other.map(Some),
    }
}

/// The latest failures of a task in a row: their number, and the last text.
#[derive(Default)]
pub(super) struct Failures(Mutex<(u32, String)>);

impl Failures {
    pub(super) fn note_result(&self, task: &str, result: Result<(), RequestError>) {
        let mut failures = self.0.lock();
        let Err(e) = result else {
            failures.0 = 0;
            return;
        };
        *failures = (failures.0.saturating_add(1), format!("{task} fails: {e}"));
        if failures.0 == LASTING_FAILURES {
            tracing::warn!(task, error = %e, "a background task keeps failing");
        }
    }

    pub(super) fn read_lasting(&self) -> Option<String> {
        let failures = self.0.lock();
        (failures.0 >= LASTING_FAILURES).then(|| failures.1.clone())
    }
}
