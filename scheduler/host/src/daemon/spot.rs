//! Completes the options of a host from its spot token and from its route to the store.
//! `startup.rs` calls this first.

use std::net::{IpAddr, SocketAddr};

use tidepool_proto::ErrorKind;
use tidepool_startup::address::{Address, find_own_address};
use tidepool_store_client::operator::health::format_time;

use super::waiting::wait_for;
use crate::clock::now_ms;
use crate::config::Config;
use crate::error::{HostError, Result};
use crate::membership::spot_token::SpotToken;

const DEFAULT_PORT: u16 = 7440;

/// Returns the token for spot hosts in the options, if they have one. Refuses options with which a
/// spot host would get a store node.
pub(super) fn read_spot_token(config: &Config) -> Result<Option<SpotToken>> {
    let text = config.join.as_deref().filter(|t| SpotToken::has_prefix(t));
    let has_own_access = config.store_identity.is_some() || config.store_secret.is_some();
    let refusal = match (config.spot, text) {
        (None, None) => return Ok(None),
        (None, Some(_)) => "the token is for spot hosts; set --spot to aws, gcp, azure or none",
        (Some(_), None) if has_own_access && !config.store.is_empty() => return Ok(None),
        (Some(_), None) => {
            "a spot host has no store node; give --join a token from `tidepool host invite --spot`"
        }
        (Some(_), Some(_)) if has_own_access || config.domain_key.is_some() => {
            "the token for spot hosts replaces --store-identity, --store-secret and --domain-key; \
             remove these options"
        }
        (Some(_), Some(text)) => return decode_unexpired(text).map(Some),
    };
    Err(HostError::invalid(refusal))
}

fn decode_unexpired(text: &str) -> Result<SpotToken> {
    let token = SpotToken::decode(text)?;
    let expires_ms = token.read_facts()?.validity.expires_ms;
    if expires_ms <= now_ms() {
        return Err(HostError::invalid(format!(
            "the token for spot hosts expired at {}; `tidepool host invite --spot` makes another",
            format_time(expires_ms)
        )));
    }
    Ok(token)
}

/// Gives a spot host the store's addresses and an address of its own, unless it has them.
pub(super) async fn complete_config(config: &mut Config, token: Option<&SpotToken>) -> Result<()> {
    if let Some(token) = token.filter(|_| config.store.is_empty()) {
        config.store.clone_from(&token.store);
    }
    if config.spot.is_some() && config.listen.is_none() {
        let own = wait_for_own_address(&config.store).await?;
        config.listen = Some(SocketAddr::new(own, DEFAULT_PORT));
    }
    Ok(())
}

/// Returns the address that this host announces while it listens on `bound`.
pub(super) async fn choose_announced(config: &Config, mut bound: SocketAddr) -> Result<SocketAddr> {
    let is_open = bound.ip().is_unspecified();
    if is_open && !config.store.is_empty() {
        let own = wait_for_own_address(&config.store).await?;
        if bound.is_ipv6() || own.is_ipv4() {
            bound.set_ip(own);
        }
    }
    if is_open && (bound.ip().is_unspecified() || bound.ip().is_loopback()) {
        tracing::warn!(%bound, "other machines cannot reach this host; give --listen its address");
    }
    Ok(bound)
}

async fn wait_for_own_address(store: &[Address]) -> Result<IpAddr> {
    let find = || async {
        let found = find_own_address(store).await;
        found.map_err(|e| HostError::new(ErrorKind::Unavailable, e.to_string()))
    };
    wait_for("a route to the store", find).await
}
