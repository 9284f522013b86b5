//! A client that reads rows and manifests from leaders, and bodies from any replica.

use tidepool_proto::GroupId;
use tidepool_proto::manifest::Manifest;
use tidepool_store_state_machine::keys;

use super::{SimClient, Task};
use crate::messages::{Answer, Query, Request, RequestResult};

/// Runs until the world stops its clients.
pub(crate) fn reader(client: SimClient) -> Task {
    Box::pin(async move {
        loop {
            client.pause(5, 300).await;
            let _ = client.read_something().await;
        }
    })
}

impl SimClient {
    async fn read_something(&self) -> RequestResult<()> {
        let (sandboxes, checkpoints) = {
            let directory = self.env.directory.borrow();
            (directory.sandboxes.clone(), directory.checkpoints.clone())
        };
        if self.chance(60) {
            if let Some(id) = self.pick(&sandboxes) {
                self.read_row(self.group_of(&id), keys::sandbox(&id))
                    .await?;
            }
            return Ok(());
        }
        if self.chance(20) {
            self.read_row(GroupId::META, keys::cluster()).await?;
            return Ok(());
        }
        let Some((sandbox, checkpoint)) = self.pick(&checkpoints) else {
            return Ok(());
        };
        let query = Query::Manifest {
            sandbox,
            checkpoint,
        };
        let answer = self.read(self.group_of(&sandbox), query).await?;
        let Answer::Manifest {
            manifest: Some(bytes),
            ..
        } = answer
        else {
            return Ok(());
        };
        // The checker reports a live manifest that does not decode.
        if let Ok(manifest) = Manifest::decode(&bytes) {
            self.read_bodies(&manifest).await;
            self.count_finished_operation();
        }
        Ok(())
    }

    /// Reads a few chunks of a checkpoint, each from up to three random nodes. Nodes answer from
    /// the shared `Content`, so this checks only that an answer matches its request.
    async fn read_bodies(&self, manifest: &Manifest) {
        let content = self.env.content.clone();
        for name in content.reachable_from(manifest.links()).into_iter().take(6) {
            let nodes = self.env.directory.borrow().nodes.clone();
            for _ in 0..3 {
                let Some(node) = self.pick(&nodes) else { break };
                let answer = self.ask_node(node, Request::Get { name }).await;
                if let Ok(Answer::Body(body)) = answer {
                    if !content.is_body_of(&name, &body) {
                        let mut checker = self.env.checker.borrow_mut();
                        checker.report_violation(format!(
                            "node {node} returns a wrong body for chunk {name}"
                        ));
                    }
                    break;
                }
            }
        }
    }
}
