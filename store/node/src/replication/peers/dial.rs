//! Connects to another node and checks its identity, for `Peers::keep_connected`.

use std::net::SocketAddr;
use std::time::Duration;

use quinn::{ClientConfig, Connection, Endpoint};
use tidepool_proto::NodeId;
use tidepool_proto::wire::SERVER_NAME;

use crate::membership::caller::Caller;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn connect(
    endpoint: &Endpoint,
    tls: &ClientConfig,
    node: NodeId,
    addr: SocketAddr,
) -> Result<Connection, String> {
    let connecting = endpoint
        .connect_with(tls.clone(), addr, SERVER_NAME)
        .map_err(|e| e.to_string())?;
    let connection = match tokio::time::timeout(HANDSHAKE_TIMEOUT, connecting).await {
        Ok(Ok(connection)) => connection,
        Ok(Err(e)) => return Err(e.to_string()),
        Err(_) => {
            let seconds = HANDSHAKE_TIMEOUT.as_secs();
            return Err(format!("no answer within {seconds} s"));
        }
    };
    let caller = Caller::of(&connection).map_err(|e| e.to_string())?;
    if caller.node() != Some(node) {
        connection.close(0u32.into(), b"another node was expected");
        return Err(format!("{} answers at this address", caller.name));
    }
    Ok(connection)
}
