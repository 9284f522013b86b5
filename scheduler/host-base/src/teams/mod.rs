//! The teams of this host's domain, as rows in the store. The API, images and operations ask
//! [`Teams`]. See `docs/design/82-teams.md`.

mod cached_rows;
pub mod grants;
mod rates;
pub mod reservations;
pub mod restored_rows;
mod storage;
mod tally;
pub mod tokens;

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tidepool_proto::ErrorKind;
use tidepool_proto::api::teams::{TeamInfo, TeamSettings};
use tidepool_proto::teams::{find_team, is_team_name};

pub use self::cached_rows::CACHE_TIME;
use self::cached_rows::CachedRows;
use self::grants::{Wishes, Withdrawn};
use self::rates::Rates;
use self::storage::Storage;
pub use self::storage::describe_excess;
use self::tokens::Tokens;
use crate::error::{HostError, Result};
use crate::store::transfer::Store;

pub const TEAM_ROWS: &str = "team/";

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Team {
    pub info: TeamInfo,
    /// The end of the event log at its creation. Earlier events are those of a namesake.
    pub events_after: u64,
    #[serde(default)]
    pub withdrawn: Withdrawn,
}

pub struct Teams {
    pub rows: CachedRows<Team>,
    pub tokens: Arc<Tokens>,
    pub rates: Rates,
    pub storage: Arc<Storage>,
}

impl Teams {
    pub fn start(store: &Store) -> Arc<Self> {
        Arc::new(Self {
            rows: CachedRows::new(store.clone(), TEAM_ROWS),
            tokens: Tokens::start(store.clone()),
            rates: Rates::new(store.clone()),
            storage: Arc::new(Storage::new(store.clone())),
        })
    }

    pub async fn require_team(&self, name: &str) -> Result<Arc<Team>> {
        if is_team_name(name)
            && let Some(team) = self.rows.find(name).await?
        {
            return Ok(team);
        }
        Err(HostError::not_found(format!(
            "there is no team \"{name:.80}\"; an operator makes one with `tidepool team create`"
        )))
    }

    /// Fails if the sandbox with this full name needs a grant that its team has lost.
    pub async fn check_grants(&self, name: &str, wishes: Wishes<'_>) -> Result<()> {
        if let Some(team) = find_team(name)
            && let Some(found) = self.rows.find(team).await?
            && let Some(grant) = found.withdrawn.find_needed(wishes, &found.info.settings)
        {
            let text = format!(
                "{name} needs the grant `{grant}`, which team {team} has lost; an operator gives \
                 it back with `tidepool team set`"
            );
            return Err(HostError::new(ErrorKind::Denied, text));
        }
        Ok(())
    }

    /// Returns the settings that apply to an object's full name, or `None` if it has no team. A
    /// team that is gone has no quotas and no grants.
    pub async fn find_settings(&self, name: &str) -> Result<Option<TeamSettings>> {
        let Some(team) = find_team(name) else {
            return Ok(None);
        };
        let found = self.rows.find(team).await?;
        Ok(Some(
            found
                .map(|team| team.info.settings.clone())
                .unwrap_or_default(),
        ))
    }
}
