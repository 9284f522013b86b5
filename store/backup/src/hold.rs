//! Keeps the chunks that a backup is copying from collections, while retention goes on.

use std::collections::BTreeSet;
use std::time::Duration;

use tidepool_proto::ChunkName;
use tidepool_proto::wire::MAX_NAMES;
use tidepool_store_client::Client;

/// A hold lasts a minute, but a new leader learns of it only by its renewal.
const RENEWAL: Duration = Duration::from_secs(2);

/// Holds `roots` and all chunks below them until `copy` has ended.
pub(crate) async fn hold_during<T>(
    store: &Client,
    roots: &[ChunkName],
    copy: impl Future<Output = T>,
) -> T {
    let roots = Vec::from_iter(BTreeSet::from_iter(roots.iter().copied()));
    let parts = roots.chunks(MAX_NAMES);
    let holds: Vec<([u8; 16], _)> = parts.map(|part| (rand::random(), part)).collect();
    send_holds(store, &holds).await;
    let renew = async {
        loop {
            tokio::time::sleep(RENEWAL).await;
            send_holds(store, &holds).await;
        }
    };
    let copied = tokio::select! {
        copied = copy => copied,
        never = renew => never,
    };
    for (token, _) in holds {
        send_holds(store, &[(token, &[])]).await;
    }
    copied
}

/// A failure only risks another try of the copy.
async fn send_holds(store: &Client, holds: &[([u8; 16], &[ChunkName])]) {
    for (token, roots) in holds {
        if let Err(e) = store.hold_chunks(*token, roots).await {
            tracing::debug!(error = %e, "cannot hold the chunks of a backup");
        }
    }
}
