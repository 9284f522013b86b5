//! A caller that is confined to a team. `access` adds it to a request.

use std::sync::Arc;

use tidepool_proto::api::teams::TokenInfo;

use crate::teams::Team;

#[derive(Debug, Clone)]
pub(super) struct Member {
    pub(super) team: Arc<Team>,
    /// `None` for a confined certificate, and for a caller that has chosen the team.
    pub(super) token: Option<TokenInfo>,
    /// Its requests count against the team's quota.
    pub(super) is_charged: bool,
}

impl Member {
    pub(super) fn is_read_only(&self) -> bool {
        self.token.as_ref().is_some_and(|token| token.read_only)
    }
}
