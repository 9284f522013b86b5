//! The way to the store, for the operators' commands `node`, `df`, `gc`, `retention` and `scrub`:
//! through a host's API, or directly to its nodes.

use std::path::{Path, PathBuf};

use clap::Args;
use tidepool_host_client::calls;
use tidepool_proto::api::overview::RulePreview;
use tidepool_proto::api::retention::*;
use tidepool_proto::api::space::SpaceReport;
use tidepool_proto::api::store::*;
use tidepool_proto::{ErrorKind, NodeId};
use tidepool_startup::address::{Address, resolve_any};
use tidepool_store_client::operator::{expiring, gc, nodes, plan, preview, retention};
use tidepool_store_client::{self as store_client, ClientConfig, ClientError, ClientIdentity};

use crate::client::Client;
use crate::failure::Failure;

type Result<T> = std::result::Result<T, Failure>;

const DEFAULT_IDENTITY: &str = "/etc/tidepool/operator";
/// Each option names it: `next_help_heading` would take in the options of the command too.
const HEADING: &str = "Store options";

#[derive(Debug, Clone, Args)]
pub(crate) struct StoreArgs {
    /// Ask this store node directly instead of a host. If you repeat the option, the nodes are
    /// tried in order
    #[arg(
        long = "store",
        env = "TIDEPOOL_STORE",
        value_name = "HOST:PORT",
        value_delimiter = ',',
        help_heading = HEADING
    )]
    pub(crate) store: Vec<Address>,
    /// Directory with an operator's certificate. On the socket of a host that has a store node, you
    /// need no certificate [default: /etc/tidepool/operator]
    #[arg(long, env = "TIDEPOOL_IDENTITY", value_name = "DIR", help_heading = HEADING)]
    pub(crate) identity: Option<PathBuf>,
}

impl StoreArgs {
    /// Returns the directory of the certificate, if one is named or the default exists.
    pub(crate) fn find_identity(&self) -> Option<&Path> {
        let default = || Some(Path::new(DEFAULT_IDENTITY)).filter(|dir| dir.exists());
        self.identity.as_deref().or_else(default)
    }

    /// Chooses the way to the store.
    pub(crate) async fn open(&self, client: &Client) -> Result<Store> {
        let identity = self.find_identity();
        if let Some(dir) = identity {
            client.warn_of_expiry(dir);
        }
        if !self.store.is_empty() {
            return connect(&self.store, identity.unwrap_or(DEFAULT_IDENTITY.as_ref())).await;
        }
        let host = identity.map_or_else(|| client.clone(), |dir| client.with_identity(dir));
        let access = host.ask(&calls::show_store()).await;
        let access = access.map_err(|e| match e.kind() {
            Some(ErrorKind::Unavailable) => {
                e.hint("to ask a store node instead, set --store HOST:PORT --identity DIR")
            }
            _ => e,
        })?;
        // A host without a store node may be a tenant's, so the store grants it no operator's
        // rights. The caller's own certificate has them.
        match identity.filter(|_| !access.is_operator) {
            Some(identity) => connect(&parse_addresses(&access)?, identity).await,
            None => Ok(Store::Host(Box::new(host))),
        }
    }
}

fn parse_addresses(access: &StoreAccess) -> Result<Vec<Address>> {
    let addresses = access.addresses.iter().map(|text| text.parse::<Address>());
    let addresses: std::result::Result<_, _> = addresses.collect();
    addresses.map_err(|e| Failure::failed(format!("the host names its store wrongly: {e}")))
}

/// Connects to the first node that answers, with the certificate in the directory `identity`.
async fn connect(nodes: &[Address], identity: &Path) -> Result<Store> {
    let certificate = ClientIdentity::load(identity).map_err(|e| {
        Failure::usage(format!(
            "cannot load the certificate in {}: {e}",
            identity.display()
        ))
        .hint(
            "create one on a node: \
             tidepool-store issue-client --role operator --data DIR --out DIR",
        )
    })?;
    let addrs = resolve_any(nodes).await;
    let addrs = addrs.map_err(|e| Failure::unavailable(format!("store: {e}")))?;
    let config = ClientConfig::new(addrs, certificate);
    Ok(Store::Direct(store_client::Client::connect(config).await?))
}

impl From<ClientError> for Failure {
    fn from(e: ClientError) -> Self {
        Failure::new(e.kind(), format!("store: {e}"))
    }
}

/// An open way to the store. On both ways, the same functions do the work.
pub(crate) enum Store {
    Host(Box<Client>),
    Direct(store_client::Client),
}

impl Store {
    pub(crate) async fn list_node_ids(&self) -> Result<Vec<NodeId>> {
        match self {
            Self::Host(host) => Ok(host.ask(&calls::show_store()).await?.nodes),
            Self::Direct(store) => Ok(nodes::list_node_ids(store).await?),
        }
    }

    pub(crate) async fn list_nodes(&self) -> Result<Vec<StoreNode>> {
        match self {
            Self::Host(host) => host.ask(&calls::list_nodes()).await,
            Self::Direct(store) => Ok(nodes::list_nodes(store).await?),
        }
    }

    pub(crate) async fn invite_nodes(&self, request: &InviteNodes) -> Result<NodeInvitation> {
        match self {
            Self::Host(host) => host.ask(&calls::invite_nodes(request)).await,
            Self::Direct(store) => Ok(nodes::invite_nodes(store, request).await?),
        }
    }

    pub(crate) async fn change_node(&self, node: NodeId, request: &SetNodeState) -> Result<()> {
        match self {
            Self::Host(host) => host.ask(&calls::change_node(node, request)).await,
            Self::Direct(store) => Ok(nodes::change_node(store, node, request).await?),
        }
    }

    pub(crate) async fn show_scrub(&self, node: NodeId) -> Result<NodeScrub> {
        match self {
            Self::Host(host) => host.ask(&calls::show_scrub(node)).await,
            Self::Direct(store) => Ok(nodes::show_scrub(store, node).await?),
        }
    }

    pub(crate) async fn start_scrub(
        &self,
        node: NodeId,
        request: &StartScrub,
    ) -> Result<NodeScrub> {
        match self {
            Self::Host(host) => host.ask(&calls::start_scrub(node, request)).await,
            Self::Direct(store) => Ok(nodes::start_scrub(store, node, request).await?),
        }
    }

    pub(crate) async fn show_gc(&self) -> Result<GcReport> {
        match self {
            Self::Host(host) => host.ask(&calls::show_gc()).await,
            Self::Direct(store) => Ok(gc::show_gc(store).await?),
        }
    }

    pub(crate) async fn run_gc(&self, request: &RunGc) -> Result<GcReport> {
        match self {
            Self::Host(host) => host.ask(&calls::run_gc(request)).await,
            Self::Direct(store) => Ok(gc::run_gc(store, request).await?),
        }
    }

    pub(crate) async fn list_rules(&self) -> Result<RuleList> {
        match self {
            Self::Host(host) => host.ask(&calls::list_rules()).await,
            Self::Direct(store) => Ok(retention::list_rules(store).await?),
        }
    }

    pub(crate) async fn list_expiring(&self) -> Result<RuleList> {
        let query = RuleQuery { expiring: true };
        match self {
            Self::Host(host) => host.ask(&calls::list_expiring()).await,
            Self::Direct(store) => Ok(expiring::show_rules(store, &query).await?),
        }
    }

    pub(crate) async fn set_rule(&self, request: &SetRule) -> Result<RuleList> {
        match self {
            Self::Host(host) => host.ask(&calls::set_rule(request)).await,
            Self::Direct(store) => Ok(retention::set_rule(store, request).await?),
        }
    }

    pub(crate) async fn preview_rule(&self, request: &SetRule) -> Result<RulePreview> {
        match self {
            Self::Host(host) => host.ask(&calls::preview_rule(request)).await,
            Self::Direct(store) => Ok(preview::preview_rule(store, request).await?),
        }
    }

    /// A store node knows nothing of the images on hosts.
    pub(crate) async fn show_space(&self) -> Result<SpaceReport> {
        match self {
            Self::Host(host) => host.ask(&calls::show_space()).await,
            Self::Direct(store) => Ok(SpaceReport {
                store: store.read_usage().await?,
                hosts: Vec::new(),
            }),
        }
    }

    pub(crate) async fn set_labels(&self, request: &SetLabels) -> Result<SandboxLabels> {
        match self {
            Self::Host(host) => host.ask(&calls::set_labels(request)).await,
            Self::Direct(store) => Ok(retention::set_labels(store, request).await?),
        }
    }

    pub(crate) async fn keep_checkpoint(&self, request: &KeepCheckpoint) -> Result<KeptCheckpoint> {
        match self {
            Self::Host(host) => host.ask(&calls::keep_checkpoint(request)).await,
            Self::Direct(store) => Ok(retention::keep_checkpoint(store, request).await?),
        }
    }

    pub(crate) async fn plan_retention(&self) -> Result<RetentionPlan> {
        match self {
            Self::Host(host) => host.ask(&calls::plan_retention()).await,
            Self::Direct(store) => Ok(plan::make_plan(store).await?),
        }
    }

    pub(crate) async fn apply_plan(&self, request: &RetentionPlan) -> Result<AppliedPlan> {
        match self {
            Self::Host(host) => host.ask(&calls::apply_plan(request)).await,
            Self::Direct(store) => Ok(plan::apply_plan(store, request).await?),
        }
    }
}
