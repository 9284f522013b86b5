//! Stores the remains of a file tree that lacks chunks, for `operations/salvage.rs`.

use tidepool_basics::tasks;
use tidepool_fs::salvage::{LossySource, Remains};
use tidepool_fs::{ChunkSource, SourceError};
use tidepool_proto::api::LostPath;
use tidepool_proto::{ChunkName, ErrorKind, SessionId, TreeId, TurnNo};
use tidepool_store_client::ClientError;
use tokio::runtime::Handle;

use crate::error::{HostError, Result};
use crate::store::transfer::{Store, Upload, source_error};

pub struct SalvagedTree {
    pub tree: TreeId,
    pub bytes: u64,
    pub lost: Vec<LostPath>,
}

impl Store {
    /// Offers the nodes of a whole tree to `upload`. See [`Remains::read`].
    pub async fn salvage_tree(
        &self,
        tree: TreeId,
        earlier: Vec<(TurnNo, TreeId)>,
        upload: &Upload,
    ) -> Result<SalvagedTree> {
        let (store, session, mut sink) = (self.clone(), upload.session(), upload.sink());
        let salvage = move || {
            let mut source = StoreSource { store, session };
            let remains = Remains::read(&mut source, tree, &earlier);
            let mut remains = remains.map_err(|e| source_error(&e))?;
            let lost = std::mem::take(&mut remains.lost);
            let stored = remains.store(&source.store.key, &mut sink);
            let (tree, bytes) = stored.map_err(HostError::caused_by)?;
            Ok(SalvagedTree { tree, bytes, lost })
        };
        tasks::spawn_blocking(salvage).await?
    }
}

struct StoreSource {
    store: Store,
    session: SessionId,
}

impl ChunkSource for StoreSource {
    fn get(&mut self, names: &[ChunkName]) -> Result<Vec<Vec<u8>>, SourceError> {
        match self.store.fetcher().get(names) {
            // A replica that does not respond gives another kind.
            Err(e) if source_error(&e).kind == ErrorKind::Corruption => {
                Err(SourceError::Missing { name: names[0] })
            }
            chunks => chunks,
        }
    }
}

impl LossySource for StoreSource {
    fn find_lost(&mut self, names: &[ChunkName]) -> Result<Vec<ChunkName>, SourceError> {
        let client = &self.store.client;
        let find = async {
            let mut lost = Vec::new();
            // A pin also names the chunks of which only the leader's copy is damaged.
            for name in client.pin(self.session, names).await?.missing {
                match client.get(&[name]).await {
                    Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::Corruption) => {
                        lost.push(name)
                    }
                    bodies => {
                        let copy = [name].into_iter().zip(bodies?).collect();
                        client.put(self.session, copy).await?;
                    }
                }
            }
            Ok(lost)
        };
        let found = Handle::current().block_on(find);
        found.map_err(|e: ClientError| SourceError::Failed {
            name: names[0],
            reason: e.to_string(),
            source: Some(Box::new(HostError::from(e))),
        })
    }
}
