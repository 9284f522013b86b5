//! Completes the options of a spot host from its token. `startup.rs` calls this first.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use tidepool_proto::ErrorKind;
use tidepool_startup::address::{Address, resolve_any};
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
        let own = wait_for("a route to the store", || find_own_address(&config.store)).await?;
        config.listen = Some(SocketAddr::new(own, DEFAULT_PORT));
    }
    Ok(())
}

/// Asks the kernel from which address it would reach the store. No packet is sent.
async fn find_own_address(store: &[Address]) -> Result<IpAddr> {
    let unavailable = |why: String| HostError::new(ErrorKind::Unavailable, why);
    let nodes = resolve_any(store).await;
    let nodes = nodes.map_err(|e| unavailable(e.to_string()))?;
    let find_source = |node: &SocketAddr| {
        let any: IpAddr = match node {
            SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        let socket = UdpSocket::bind((any, 0)).ok()?;
        socket.connect(node).ok()?;
        Some(socket.local_addr().ok()?.ip())
    };
    let source = nodes.iter().find_map(find_source);
    source.ok_or_else(|| unavailable("this machine has no route to any node".into()))
}
