//! Connections to the store itself, for the operators' commands `node`, `gc`, `retention`, `scrub`.

use std::path::{Path, PathBuf};

use clap::Args;
use tidepool_startup::address::{Address, resolve_any};
use tidepool_store_client::{Client, ClientConfig, ClientError, ClientIdentity};

use crate::failure::Failure;

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Store options")]
pub(crate) struct StoreArgs {
    /// Address of a store node; repeatable, the nodes are tried in order
    #[arg(
        long = "store",
        env = "TIDEPOOL_STORE",
        value_name = "HOST:PORT",
        value_delimiter = ',',
        required = true
    )]
    pub(crate) store: Vec<Address>,
    /// Directory with an operator's certificate (ca.pem, client.pem, client.key)
    #[arg(long, env = "TIDEPOOL_IDENTITY", value_name = "DIR")]
    pub(crate) identity: PathBuf,
}

impl StoreArgs {
    pub(crate) async fn connect(&self) -> Result<Client, Failure> {
        connect(&self.store, &self.identity).await
    }
}

/// Connects to the first node that answers, with the certificate in the directory `identity`.
pub(crate) async fn connect(nodes: &[Address], identity: &Path) -> Result<Client, Failure> {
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
    Ok(Client::connect(ClientConfig::new(addrs, certificate)).await?)
}

impl From<ClientError> for Failure {
    fn from(e: ClientError) -> Self {
        Failure::new(e.kind(), format!("store: {e}"))
    }
}
