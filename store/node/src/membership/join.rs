//! Joining a cluster: issuing tokens, admitting a new node, and preparing its data directory.
//!
//! A join token is a short-lived certificate with the addresses of the cluster. See
//! `docs/design/22-joining.md`.
//!
//! The API calls [`issue_token`] and [`admit_new_node`]; the new node calls [`join_cluster`].

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use tidepool_proto::certificates::SPOT_TOKEN_NAME;
use tidepool_proto::cluster::{Join, Joined, MAX_NODES};
use tidepool_proto::codec::{Reader, Writer};
use tidepool_proto::features::FEATURES;
use tidepool_proto::release::VERSION;
use tidepool_proto::wire::{request, response};
use tidepool_proto::{ErrorKind, GroupId, NodeId};
use tidepool_store_client::{Client, ClientConfig, ClientIdentity};
use tidepool_store_state_machine::{Reply, op};

use crate::context::NodeContext;
use crate::error::StoreError;
use crate::membership::caller::{Caller, Role, describe_issued};
use crate::membership::identity::{Identity, JOIN_MARKER};
use crate::membership::pki::{Pki, SigningRequest};
use crate::membership::{cluster, features};
use crate::replication::driver::now_ms;
use crate::request_error::RequestError;
use crate::storage::files;

const TOKEN_PREFIX: &str = "tpj1.";
const TOKEN_VERSION: u8 = 1;
const MAX_PEM_BYTES: usize = 8 << 10;
/// An encoded address has at least its length and one character.
const MIN_ADDR_BYTES: usize = 2;
const MAX_ADDR_BYTES: usize = 64;
const MAX_TOKEN_TTL: Duration = Duration::from_secs(30 * 24 * 3600);
const MAX_HOST_TOKEN_TTL: Duration = Duration::from_secs(3650 * 24 * 3600);
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);

/// The content of a token: a certificate, and the addresses of the nodes when it was issued.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Token {
    pub identity: ClientIdentity,
    pub addrs: Vec<SocketAddr>,
}

impl Token {
    fn encode(&self) -> String {
        let mut w = Writer::versioned(TOKEN_VERSION);
        w.bytes(self.identity.ca.as_bytes());
        w.bytes(self.identity.cert.as_bytes());
        w.bytes(self.identity.key.as_bytes());
        w.varint(self.addrs.len() as u64);
        for addr in &self.addrs {
            w.bytes(addr.to_string().as_bytes());
        }
        format!("{TOKEN_PREFIX}{}", URL_SAFE_NO_PAD.encode(w.into_bytes()))
    }

    pub fn decode(text: &str) -> Result<Self, StoreError> {
        let invalid = |why: String| StoreError::Config(format!("invalid join token: {why}"));
        let text = text.trim().strip_prefix(TOKEN_PREFIX);
        let text = text.ok_or_else(|| invalid(format!("it does not start with {TOKEN_PREFIX}")))?;
        let bytes = URL_SAFE_NO_PAD
            .decode(text)
            .map_err(|e| invalid(e.to_string()))?;
        Self::read(&bytes).map_err(|e| invalid(e.to_string()))
    }

    fn read(bytes: &[u8]) -> Result<Self, tidepool_proto::FormatError> {
        let mut r = Reader::versioned("join token", bytes, TOKEN_VERSION)?;
        let identity = ClientIdentity {
            ca: r.text(MAX_PEM_BYTES)?,
            cert: r.text(MAX_PEM_BYTES)?,
            key: r.text(MAX_PEM_BYTES)?,
        };
        let count = r.count(MAX_NODES, MIN_ADDR_BYTES)?;
        let mut addrs = Vec::with_capacity(count);
        for _ in 0..count {
            let text = r.text(MAX_ADDR_BYTES)?;
            addrs.push(text.parse().map_err(|_| r.invalid("an address"))?);
        }
        r.finish()?;
        Ok(Self { identity, addrs })
    }
}

fn server_error(e: StoreError) -> RequestError {
    RequestError::new(ErrorKind::Failed, e.to_string())
}

/// Issues a token for new nodes, or for hosts.
pub(crate) async fn issue_token(
    context: &Arc<NodeContext>,
    r: request::IssueToken,
) -> Result<response::Op, RequestError> {
    let ttl = Duration::from_millis(r.ttl_ms);
    if ttl.is_zero() {
        return Err(RequestError::invalid(
            "the lifetime of a token must be positive",
        ));
    }
    let identity = if r.host_domain.is_empty() {
        issue_for_nodes(context, ttl.min(MAX_TOKEN_TTL), r.uses).await?
    } else {
        issue_for_hosts(context, ttl.min(MAX_HOST_TOKEN_TTL), &r.host_domain).await?
    };
    let nodes = cluster::list_members(context)?;
    let token = Token {
        identity,
        addrs: nodes.iter().filter_map(|n| n.addr.parse().ok()).collect(),
    };
    Ok(response::Op::Token(token.encode()))
}

/// Registers a join token with the meta group, which counts its uses.
async fn issue_for_nodes(
    context: &Arc<NodeContext>,
    ttl: Duration,
    uses: u32,
) -> Result<ClientIdentity, RequestError> {
    let id: [u8; 16] = rand::random();
    let add = op::Op::AddToken(op::AddToken {
        id: Bytes::copy_from_slice(&id),
        uses,
        expires_ms: now_ms().saturating_add(ttl.as_millis() as u64),
    });
    context.propose(GroupId::META, add).await?;
    let name = format!("token-{:032x}", u128::from_be_bytes(id));
    let identity = context.pki.issue_named(Role::Join, &name, ttl);
    identity.map_err(server_error)
}

/// Signs a certificate that no host may renew. It is listed first, so that it can be revoked.
async fn issue_for_hosts(
    context: &Arc<NodeContext>,
    ttl: Duration,
    domain: &str,
) -> Result<ClientIdentity, RequestError> {
    let domain = domain.parse();
    let role = Role::Host(domain.map_err(|_| RequestError::invalid("invalid domain"))?);
    let identity = context.pki.issue_named(role, SPOT_TOKEN_NAME, ttl);
    let identity = identity.map_err(server_error)?;
    let record = describe_issued(&identity.cert).map_err(server_error)?;
    let list = op::Op::PutCertificate(record);
    context.propose(GroupId::META, list).await?;
    Ok(identity)
}

/// Admits the holder of a token as a member, and signs its node certificate. The answer includes
/// the authority's private key, which every node has.
pub(crate) async fn admit_new_node(
    context: &Arc<NodeContext>,
    caller: &Caller,
    r: Join,
) -> Result<response::Op, RequestError> {
    let token = caller
        .name
        .strip_prefix("token-")
        .and_then(|hex| u128::from_str_radix(hex, 16).ok())
        .ok_or_else(|| RequestError::invalid("the certificate does not name a token"))?;
    features::check_new_node(context, &r).await?;
    let csr = SigningRequest::read(&r.csr).map_err(|e| RequestError::invalid(e.to_string()))?;
    let add = op::Op::AddNode(op::AddNode {
        token: Bytes::copy_from_slice(&token.to_be_bytes()),
        key: Bytes::copy_from_slice(&csr.key_hash()),
        addr: r.addr,
        zone: r.zone,
    });
    let Reply::Node(node) = context.propose(GroupId::META, add).await? else {
        return Err(RequestError::unexpected_answer("the meta group"));
    };
    let node_cert = context.pki.sign_node(&csr, node).map_err(server_error)?;
    let (ca_cert, ca_key) = context.pki.authority();
    tracing::info!(node = node.0, "admitted new node");
    Ok(response::Op::Joined(Joined {
        node: node.0,
        cluster: context.cluster_id.clone(),
        shards: context.shard_map.shards(),
        ca_cert: ca_cert.to_owned(),
        ca_key: ca_key.to_owned(),
        node_cert,
        nodes: cluster::list_members(context)?,
    }))
}

/// Joins a cluster and prepares `data` for the new node, which others reach at `addr`. Returns its
/// id. On the directory of a member, only returns the id.
pub(crate) async fn join_cluster(
    data: &Path,
    token: &str,
    addr: SocketAddr,
    zone: &str,
) -> Result<NodeId, StoreError> {
    let token = Token::decode(token)?;
    if let Some(identity) = Identity::read(data)? {
        // Nodes of one cluster trust the same authority.
        // The founder of a new cluster may still have its old token in its options.
        let ca = &token.identity.ca;
        let is_member =
            Pki::had_authority(data, ca)? || Pki::read(data, identity.node)?.authority().0 == ca;
        return match is_member {
            true => Ok(identity.node),
            false => Err(StoreError::Config(format!(
                "{} belongs to a node of another cluster: join with an empty directory",
                data.display()
            ))),
        };
    }
    let marker = data.join(JOIN_MARKER);
    if !marker.exists() && fs::read_dir(data).is_ok_and(|mut d| d.next().is_some()) {
        return Err(StoreError::Config(format!(
            "{} is not empty and does not belong to a node: join with an empty directory",
            data.display()
        )));
    }
    files::create_private_dir(data)?;
    files::write_atomic(&marker, b"", 0o600)?;
    let key = Pki::joining_key(data)?;
    let client = Client::new(ClientConfig {
        deadline: JOIN_TIMEOUT,
        ..ClientConfig::new(token.addrs.clone(), token.identity)
    })
    .map_err(|e| StoreError::Config(e.to_string()))?;
    let describe = |e| StoreError::Network(format!("cannot join the cluster: {e}"));
    let checked = client.check_release_before_joining().await;
    checked.map_err(describe)?;
    let join = request::Op::Join(Join {
        csr: SigningRequest::create(&key)?.into(),
        addr: addr.to_string(),
        zone: zone.to_owned(),
        features: FEATURES.join(","),
        version: VERSION.into(),
    });
    let joined = match client.call(join).await {
        Ok(response::Op::Joined(joined)) => joined,
        Ok(_) => {
            return Err(StoreError::Network(
                "the cluster sent an unexpected answer".into(),
            ));
        }
        Err(e) => return Err(describe(e)),
    };
    let ca = (joined.ca_cert.as_str(), joined.ca_key.as_str());
    Pki::install(data, ca, &key.serialize_pem(), &joined.node_cert)?;
    cluster::save_seeds(data, &joined.nodes)?;
    let node = NodeId(joined.node);
    Identity::create(data, joined.cluster, node, joined.shards, zone)?;
    fs::remove_file(&marker).map_err(|e| StoreError::io(&marker, e))?;
    Ok(node)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_round_trips_and_invalid_text_is_refused() {
        let token = Token {
            identity: ClientIdentity {
                ca: "ca".into(),
                cert: "cert".into(),
                key: "key".into(),
            },
            addrs: vec!["10.0.0.1:7480".parse().unwrap(), "[::1]:1".parse().unwrap()],
        };
        let text = token.encode();
        assert_eq!(Token::decode(&format!(" {text}\n")).unwrap(), token);
        for bad in [
            "",
            "tpj1.",
            "tpj1.????",
            &text[1..],
            &text[..text.len() - 4],
        ] {
            assert!(Token::decode(bad).is_err(), "{bad}");
        }
    }
}
