//! Serves the reads of bodies, and the requests of a turn, for a host in the node's own process,
//! without the network.

use std::sync::Weak;

use bytes::Bytes;
use tidepool_proto::wire::request;
use tidepool_proto::{ChunkName, DomainId, NodeId};
use tidepool_store_client::{OwnNode, OwnReply};
use tidepool_store_state_machine::DomainScope;

use crate::api::Api;
use crate::api::chunks::{Origin, put_bodies};
use crate::context::NodeContext;

/// Reaches the bodies that one node has. It does not keep the node alive.
#[derive(Clone)]
pub struct OwnBodies {
    pub(crate) context: Weak<NodeContext>,
    pub(crate) api: Weak<Api>,
    /// The domain of the host, which limits its requests as its certificate does.
    pub(crate) domain: DomainId,
}

impl OwnBodies {
    /// Returns a body, which may be damaged. Blocks.
    ///
    /// Ask a client for a missing or damaged one: it finds other replicas, and starts the repair.
    pub fn read_unverified(&self, name: &ChunkName) -> Option<Bytes> {
        self.context
            .upgrade()?
            .bodies
            .store
            .get_unverified(name)
            .ok()?
    }
}

impl OwnNode for OwnBodies {
    /// A stopped node has an id that no node has.
    fn id(&self) -> NodeId {
        self.context
            .upgrade()
            .map_or(NodeId(0), |context| context.node_id)
    }

    fn put(&self, request: request::Put, bodies: Vec<Bytes>) -> OwnReply {
        let context = self.context.upgrade();
        Box::pin(async move {
            let context = context.filter(|context| !context.driver.is_stuck())?;
            context.counters.add_request();
            let stored = put_bodies(&context, request, bodies, Origin::OwnProcess);
            stored.await.ok()
        })
    }

    fn answer(&self, request: request::Op) -> OwnReply {
        let (api, scope) = (self.api.upgrade(), DomainScope::Only(self.domain.clone()));
        Box::pin(async move { api?.answer_own_host(scope, request).await })
    }
}
