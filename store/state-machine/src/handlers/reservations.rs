//! The reservations of teams: a row for each, and a row with their sums.
//!
//! A team has these rows or the sealed row of release 0.6, and never both. So each form is exact
//! by itself. See `docs/design/82-teams.md`.

use std::collections::BTreeMap;

use tidepool_proto::reservations::{Reservation, decode_items, encode_items, name_sealed_row};
use tidepool_proto::wire::MAX_RECORD;
use tidepool_proto::wire::request::ChangeReservations;
use tidepool_proto::wire::request::change_reservations::Change;
use tidepool_proto::{ErrorKind, RefusalReason, SandboxId};

use super::rows::load_row;
use super::{HandlerResult, accept, accept_unchanged, check_len, check_name, refuse};
use crate::domain_scope::DomainScope;
use crate::keys;
use crate::kv::{KvRead, ReadError, Write};
use crate::refusal::Refusal;
use crate::reply::Reply;

/// Sandboxes, thousandths of CPUs and bytes of memory. No number of items overflows them.
#[derive(Default)]
struct Sums([i128; 3]);

impl Sums {
    fn load(state: &dyn KvRead, key: &[u8]) -> Result<Self, ReadError> {
        let Some(stored) = state.get(key)? else {
            return Ok(Self::default());
        };
        match stored.as_chunks() {
            ([a, b, c], []) => Ok(Self([*a, *b, *c].map(i128::from_le_bytes))),
            _ => Err(ReadError("the sums of reservations are damaged".into())),
        }
    }

    fn save(&self, key: Vec<u8>) -> Write {
        if self.0[0] == 0 {
            return Write::Delete { key };
        }
        let value = self.0.map(i128::to_le_bytes).concat();
        Write::Put { key, value }
    }

    fn add(&mut self, reservation: Option<Reservation>, sign: i128) {
        if let Some(r) = reservation {
            let parts = [1, r.cpu_millis.into(), r.memory_bytes];
            for (sum, part) in self.0.iter_mut().zip(parts) {
                *sum += sign * i128::from(part);
            }
        }
    }

    fn exceed(&self, c: &ChangeReservations) -> bool {
        let quotas = [c.sandboxes, c.cpu_millis, c.memory_bytes];
        (self.0.iter().zip(quotas)).any(|(sum, quota)| quota.is_some_and(|q| *sum > i128::from(q)))
    }
}

pub(crate) fn change_reservations(
    state: &dyn KvRead,
    c: &ChangeReservations,
    scope: &DomainScope,
) -> HandlerResult {
    check_name(&c.team, "a team")?;
    check_len(c.items.len(), MAX_RECORD, "a list of reservations")?;
    let Ok(change) = Change::try_from(c.change) else {
        return refuse(ErrorKind::Invalid, "unknown change of reservations");
    };
    let owner = keys::of_domain_rows(&scope.owner());
    let sums_key = keys::reserved_sums(&owner, &c.team);
    if change == Change::Clear {
        let prefix = keys::of_reservations(&owner, &c.team);
        let writes = vec![
            Write::DeletePrefix { prefix },
            Write::Delete { key: sums_key },
        ];
        return accept(Reply::Done, writes);
    }
    let sealed_key = name_sealed_row(&c.team);
    let mut writes = Vec::new();
    if load_row(state, &owner, &sealed_key)?.value != c.replaced {
        if !c.replaced.is_empty() {
            return accept_unchanged(Reply::Done);
        }
        let text = format!("team {} has a sealed row of reservations", c.team);
        return Err(explain_refusal(RefusalReason::OtherReservations, text));
    } else if !c.replaced.is_empty() {
        let key = keys::row(&owner, &sealed_key);
        writes.push(Write::Delete { key });
    }
    let mut sums = Sums::load(state, &sums_key)?;
    let mut has_grown = false;
    for (id, item) in decode_items(&c.items)? {
        let key = keys::reservation(&owner, &c.team, &id);
        let old = load_item(state, &key, id)?;
        let new = match change {
            Change::Reserve => Some(item),
            Change::Insist => old.or(Some(item)),
            Change::ReleaseUnchanged => old.filter(|old| *old != item),
            // A release may arrive after its sender has given up, and the sandbox has started
            // again.
            Change::Release => old.filter(|old| old.since_ms > item.since_ms),
            Change::Clear => None,
        };
        has_grown |= change == Change::Reserve && !old.is_some_and(|old| old.covers(item));
        sums.add(old, -1);
        sums.add(new, 1);
        writes.push(match new {
            Some(new) => {
                let value = encode_items(&BTreeMap::from([(id, new)]));
                Write::Put { key, value }
            }
            None => Write::Delete { key },
        });
    }
    if has_grown && sums.exceed(c) {
        let text = format!("team {} is at its limit", c.team);
        return Err(explain_refusal(RefusalReason::BeyondQuota, text));
    }
    writes.push(sums.save(sums_key));
    accept(Reply::Done, writes)
}

fn load_item(
    state: &dyn KvRead,
    key: &[u8],
    id: SandboxId,
) -> Result<Option<Reservation>, ReadError> {
    let items = decode_items(&state.get(key)?.unwrap_or_default());
    let items = items.map_err(|e| ReadError(format!("the reservation of {id} is damaged: {e}")))?;
    Ok(items.get(&id).copied())
}

fn explain_refusal(reason: RefusalReason, text: String) -> Refusal {
    Refusal {
        reason: Some(reason),
        ..Refusal::new(ErrorKind::Conflict, text)
    }
}
