//! The retention rules of the cluster, in the meta group. See [`crate::retention`].

use tidepool_proto::ErrorKind;
use tidepool_proto::wire::request;

use super::{HandlerResult, accept, accept_unchanged, refuse};
use crate::keys;
use crate::kv::{KvRead, Write};
use crate::refusal::Refusal;
use crate::reply::Reply;
use crate::retention::RetentionRules;

pub(super) fn load_rules(state: &dyn KvRead) -> Result<RetentionRules, Refusal> {
    Ok(match state.get(&keys::retention_rules())? {
        Some(value) => RetentionRules::decode(&value)?,
        None => RetentionRules::default(),
    })
}

/// Replaces the rules. The new ones carry the version that their sender read; it must be current.
pub(crate) fn set_retention_rules(
    state: &dyn KvRead,
    c: &request::SetRetentionRules,
) -> HandlerResult {
    let mut new = RetentionRules::decode(&c.rules)
        .map_err(|e| Refusal::new(ErrorKind::Invalid, e.to_string()))?;
    let old = load_rules(state)?;
    if old.version != new.version {
        let is_repeated = new.version.checked_add(1) == Some(old.version) && old.rules == new.rules;
        if is_repeated {
            return accept_unchanged(Reply::Done);
        }
        return refuse(
            ErrorKind::Conflict,
            format!(
                "the retention rules are at version {}, not {}; read them and try again",
                old.version, new.version
            ),
        );
    }
    new.version = new.version.saturating_add(1);
    let write = Write::Put {
        key: keys::retention_rules(),
        value: new.encode(),
    };
    accept(Reply::Done, vec![write])
}
