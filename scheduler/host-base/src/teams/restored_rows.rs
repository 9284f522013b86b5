//! Fits the teams and tokens of a backup to the cluster that gets them. `backup/` passes each row
//! of the domain through [`RestoredRows`].

use std::collections::{BTreeSet, HashSet};

use parking_lot::Mutex;
use tidepool_proto::api::backup::BackupProblem;
use tidepool_proto::teams::TOKEN_ROWS;
use tidepool_proto::wire::request::WriteRow;

use super::tokens::{REVOKED_VERSION, TokenRow, Tokens, check_validity};
use super::{TEAM_ROWS, Team};
use crate::clock::now_ms;
use crate::error::Result;
use crate::store::transfer::Store;

pub struct RestoredRows {
    store: Store,
    /// The number of this cluster's newest event.
    events_end: u64,
    /// The ids of the tokens that the backup has as valid ones.
    valid_tokens: Mutex<HashSet<String>>,
}

impl RestoredRows {
    pub fn new(store: Store, events_end: u64) -> Self {
        Self {
            store,
            events_end,
            valid_tokens: Mutex::default(),
        }
    }

    /// A token comes back revoked, since no backup knows of later revocations. A team sees the
    /// events from now on, whatever their numbers were in its former cluster.
    pub fn adapt_row(&self, row: WriteRow) -> Result<WriteRow> {
        if row.key.starts_with(TOKEN_ROWS) {
            let mut token: TokenRow = self.store.open_row(&row)?;
            if let Ok(valid) = check_validity(&token.info) {
                self.valid_tokens.lock().insert(valid.id);
            }
            token.info.revoked_ms.get_or_insert(now_ms());
            return Ok(self.store.seal_row(row.key, REVOKED_VERSION, &token));
        }
        if row.key.starts_with(TEAM_ROWS) {
            let mut team: Team = self.store.open_row(&row)?;
            team.events_after = self.events_end;
            return Ok(self.store.seal_row(row.key, row.version, &team));
        }
        Ok(row)
    }

    /// Names the teams whose tokens worked at the time of the backup, and do not now.
    pub async fn warn_about_tokens(&self, tokens: &Tokens) -> Option<BackupProblem> {
        let were_valid = std::mem::take(&mut *self.valid_tokens.lock());
        if were_valid.is_empty() {
            return None;
        }
        let whose = match tokens.list().await {
            Ok(mut ended) => {
                ended.retain(|token| token.revoked_ms.is_some() && were_valid.contains(&token.id));
                let teams = BTreeSet::from_iter(ended.into_iter().map(|token| token.team));
                teams.first()?;
                Vec::from_iter(teams).join(", ")
            }
            Err(e) => format!("unknown ({e})"),
        };
        Some(BackupProblem {
            subject: "tokens".into(),
            reason: format!(
                "a backup's tokens come back revoked; make new tokens with `tidepool token \
                 create`. The teams that need them: {whose}"
            ),
        })
    }
}
