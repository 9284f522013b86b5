//! [`Client::get`]: downloads chunks. Asks the replicas of each chunk, the nearest first, until one
//! returns an intact body.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use bytes::Bytes;
use tidepool_proto::body::check;
use tidepool_proto::wire::{join_names, request, response, split_bodies};
use tidepool_proto::{ChunkName, ErrorKind, GroupId, NodeId};
use tokio::time::{Instant, sleep, timeout_at};

use super::Client;
use super::requests::unique_names;
use crate::error::ClientError;
use crate::futures::{BoxFuture, try_join_bounded};

/// The most names in one request. A reply has a size limit and may hold only the first bodies.
const NAMES_PER_GET: usize = 512;
const FIRST_RETRY_PAUSE: Duration = Duration::from_millis(20);
const LONGEST_RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The bodies that one node returned, and its errors for the others.
#[derive(Default)]
struct NodeReadResult {
    bodies: Vec<(ChunkName, Bytes)>,
    failed: Vec<(ChunkName, ClientError)>,
}

/// Chunks to read from one node.
struct NodeRead {
    node: NodeId,
    names: Vec<ChunkName>,
}

/// A chunk that no replica has returned yet.
struct MissingChunk {
    name: ChunkName,
    /// The replicas to ask, the nearest last.
    untried: Vec<NodeId>,
    /// The errors of the replicas asked.
    errors: Vec<ClientError>,
}

impl Client {
    /// Reads bodies in the order of `names` and verifies their checksums. All of them are in memory
    /// at once, so the caller limits the number of names.
    pub async fn get(&self, names: &[ChunkName]) -> Result<Vec<Bytes>, ClientError> {
        self.get_boxed(names).await
    }

    /// Boxed, so that calling crates do not compile it again.
    #[inline(never)]
    fn get_boxed<'a>(
        &'a self,
        names: &'a [ChunkName],
    ) -> BoxFuture<'a, Result<Vec<Bytes>, ClientError>> {
        Box::pin(self.get_in_order(names))
    }

    async fn get_in_order(&self, names: &[ChunkName]) -> Result<Vec<Bytes>, ClientError> {
        let wanted = unique_names(names);
        let bodies = if self.is_single_node() {
            match self.get_from_single_node(&wanted).await {
                // The cluster may have grown since the client learned its map.
                Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::Corruption) => {
                    self.router.refresh_map(self.router.deadline()).await;
                    if self.is_single_node() {
                        return Err(e);
                    }
                    self.get_from_replicas(wanted).await?
                }
                other => other?,
            }
        } else {
            self.get_from_replicas(wanted).await?
        };
        names
            .iter()
            .map(|n| {
                let body = bodies.get(n).cloned();
                body.ok_or_else(ClientError::unexpected_reply)
            })
            .collect()
    }

    /// A client that has no cluster map yet assumes a single node.
    fn is_single_node(&self) -> bool {
        self.router.map().is_none_or(|m| m.is_single())
    }

    async fn get_from_single_node(
        &self,
        wanted: &[ChunkName],
    ) -> Result<HashMap<ChunkName, Bytes>, ClientError> {
        let reads = wanted.chunks(NAMES_PER_GET).map(|part| {
            let (client, part) = (self.clone(), part.to_vec());
            async move { client.get_part(&part).await }
        });
        let mut found: HashMap<ChunkName, Bytes> = HashMap::with_capacity(wanted.len());
        for (i, bodies) in try_join_bounded(reads).await? {
            found.extend(wanted[i * NAMES_PER_GET..].iter().copied().zip(bodies));
        }
        Ok(found)
    }

    /// Repeats a request until it has the bodies of all names: a reply may hold only some.
    async fn get_part(&self, names: &[ChunkName]) -> Result<Vec<Bytes>, ClientError> {
        let mut bodies: Vec<Bytes> = Vec::with_capacity(names.len());
        while bodies.len() < names.len() {
            let left = &names[bodies.len()..];
            let reply = self.router.call(build_get_request(left, false)).await?;
            for body in extract_bodies(reply, left)? {
                let name = &names[bodies.len()];
                bodies.push(verify_or_reread(name, body, |op| self.router.call(op)).await?);
            }
        }
        Ok(bodies)
    }

    async fn get_from_replicas(
        &self,
        wanted: Vec<ChunkName>,
    ) -> Result<HashMap<ChunkName, Bytes>, ClientError> {
        let deadline = self.router.deadline();
        let mut found = HashMap::with_capacity(wanted.len());
        let mut wanted = wanted;
        let mut pause = FIRST_RETRY_PAUSE;
        loop {
            let missing = self.ask_all_replicas(&wanted, &mut found, deadline).await?;
            if missing.is_empty() {
                return Ok(found);
            }
            wanted = missing.iter().map(|chunk| chunk.name).collect();
            let asked = self.list_replicas(&wanted)?;
            self.router.refresh_map(deadline).await;
            // A node that has lost its replica answers `NotFound`, so look for a move first.
            if let Some(error) = find_permanent_error(&missing)
                && self.list_replicas(&wanted)? == asked
            {
                return Err(error.clone());
            }
            if timeout_at(deadline, sleep(pause)).await.is_err() {
                return Err(describe_timeout(&missing));
            }
            pause = (pause * 2).min(LONGEST_RETRY_PAUSE);
        }
    }

    /// Asks every replica of a chunk once, until one has it. Returns the chunks that none had.
    async fn ask_all_replicas(
        &self,
        wanted: &[ChunkName],
        found: &mut HashMap<ChunkName, Bytes>,
        deadline: Instant,
    ) -> Result<Vec<MissingChunk>, ClientError> {
        let mut missing = self.rank_replicas(wanted)?;
        loop {
            let reads = plan_reads(&mut missing);
            if reads.is_empty() {
                return Ok(missing);
            }
            let reads = reads.into_iter().map(|read| {
                let client = self.clone();
                async move { Ok(client.get_from_node(read).await) }
            });
            let results = timeout_at(deadline, try_join_bounded(reads)).await;
            let results = results.map_err(|_| describe_timeout(&missing))??;
            let mut failed = HashMap::new();
            for (_, result) in results {
                found.extend(result.bodies);
                failed.extend(result.failed);
            }
            missing.retain_mut(|chunk| match failed.remove(&chunk.name) {
                Some(error) => {
                    chunk.errors.push(error);
                    true
                }
                None => false,
            });
        }
    }

    /// Lists the replicas of each chunk. The order must not change until all were asked: otherwise
    /// one could be asked twice, and the one with the only good copy never.
    fn rank_replicas(&self, names: &[ChunkName]) -> Result<Vec<MissingChunk>, ClientError> {
        let no_nodes = || {
            let text = "the client knows no store nodes; retry";
            ClientError::new(ErrorKind::Unavailable, text)
        };
        let map = self.router.map().ok_or_else(no_nodes)?;
        let mut by_group: HashMap<GroupId, Vec<NodeId>> = HashMap::new();
        let chunks = names.iter().map(|name| {
            let group = map.shards.of_chunk(name);
            let nearest_last = by_group.entry(group).or_insert_with(|| {
                let mut ranked = self.router.rank_replicas(&map, group);
                if ranked.is_empty() {
                    ranked = map.nodes().collect();
                }
                ranked.reverse();
                ranked
            });
            if nearest_last.is_empty() {
                return Err(no_nodes());
            }
            Ok(MissingChunk {
                name: *name,
                untried: nearest_last.clone(),
                errors: Vec::new(),
            })
        });
        chunks.collect()
    }

    /// Lists the replicas of each chunk by the current map, without their ranks.
    fn list_replicas(&self, names: &[ChunkName]) -> Result<Vec<BTreeSet<NodeId>>, ClientError> {
        let ranked = self.rank_replicas(names)?.into_iter();
        Ok(ranked
            .map(|chunk| BTreeSet::from_iter(chunk.untried))
            .collect())
    }

    async fn get_from_node(&self, NodeRead { node, names }: NodeRead) -> NodeReadResult {
        let mut result = NodeReadResult::default();
        let mut next = 0;
        while next < names.len() {
            let left = &names[next..];
            let reply = self
                .router
                .send_to_node(node, build_get_request(left, false));
            match reply.await.and_then(|op| extract_bodies(op, left)) {
                Ok(bodies) => {
                    for body in bodies {
                        let name = names[next];
                        next += 1;
                        let reread = |op| self.router.send_to_node(node, op);
                        match verify_or_reread(&name, body, reread).await {
                            Ok(body) => result.bodies.push((name, body)),
                            Err(e) => result.failed.push((name, e)),
                        }
                    }
                }
                // A node returns the good bodies before a bad one, so this is the first name's
                // error.
                Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::Corruption) => {
                    result.failed.push((names[next], e));
                    next += 1;
                }
                Err(e) => {
                    let failed = left.iter().map(|name| (*name, e.clone()));
                    result.failed.extend(failed);
                    next = names.len();
                }
            }
        }
        result
    }
}

/// Takes the next replica of each chunk, and groups the chunks by node.
fn plan_reads(missing: &mut [MissingChunk]) -> Vec<NodeRead> {
    let mut by_node: BTreeMap<NodeId, Vec<ChunkName>> = BTreeMap::new();
    for chunk in missing {
        if let Some(node) = chunk.untried.pop() {
            by_node.entry(node).or_default().push(chunk.name);
        }
    }
    let mut reads = Vec::new();
    for (node, names) in by_node {
        reads.extend(names.chunks(NAMES_PER_GET).map(|part| NodeRead {
            node,
            names: part.to_vec(),
        }));
    }
    reads
}

/// Returns the first error of a chunk for which every replica failed for good. An unavailable
/// replica may still have the chunk.
fn find_permanent_error(missing: &[MissingChunk]) -> Option<&ClientError> {
    let is_temporary = |e: &ClientError| e.kind() == ErrorKind::Unavailable;
    let lost = missing
        .iter()
        .find(|chunk| !chunk.errors.iter().any(is_temporary))?;
    lost.errors.first()
}

fn describe_timeout(missing: &[MissingChunk]) -> ClientError {
    let last_error = missing.iter().rev().find_map(|chunk| chunk.errors.last());
    let last_error = last_error.map_or("no node has answered".into(), ToString::to_string);
    ClientError::new(
        ErrorKind::Unavailable,
        format!(
            "reading chunks timed out; last error: {last_error}; check the store nodes, then retry"
        ),
    )
}

/// Returns the bodies in the reply to a request for `names`.
fn extract_bodies(reply: response::Op, names: &[ChunkName]) -> Result<Vec<Bytes>, ClientError> {
    let bodies = match reply {
        response::Op::Bodies(b) => split_bodies(&b.lens, b.bodies)?,
        _ => return Err(ClientError::unexpected_reply()),
    };
    if bodies.is_empty() || bodies.len() > names.len() {
        return Err(ClientError::unexpected_reply());
    }
    Ok(bodies)
}

/// With `verify`, the node computes the checksum of each body before it sends it.
fn build_get_request(names: &[ChunkName], verify: bool) -> request::Op {
    request::Op::Get(request::Get {
        names: join_names(names),
        verify,
    })
}

/// Returns a received body if its checksum fits. Otherwise asks the node to verify its own copy.
///
/// A node that finds its copy damaged counts the body as missing and has it repaired. If the second
/// copy is whole, the first was damaged on its way.
async fn verify_or_reread<F>(
    name: &ChunkName,
    body: Bytes,
    send: impl FnOnce(request::Op) -> F,
) -> Result<Bytes, ClientError>
where
    F: Future<Output = Result<response::Op, ClientError>>,
{
    if verify_body(name, &body).is_ok() {
        return Ok(body);
    }
    let names = std::slice::from_ref(name);
    let reread = extract_bodies(send(build_get_request(names, true)).await?, names)?.pop();
    let body = reread.ok_or_else(ClientError::unexpected_reply)?;
    verify_body(name, &body).map(|()| body)
}

fn verify_body(name: &ChunkName, body: &Bytes) -> Result<(), ClientError> {
    check(body).map(|_| ()).map_err(|e| {
        ClientError::new(
            ErrorKind::Corruption,
            format!("chunk {name} arrived damaged twice: {e}"),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chunk(kinds: &[ErrorKind]) -> MissingChunk {
        MissingChunk {
            name: ChunkName([1; 32]),
            untried: vec![NodeId(2), NodeId(1)],
            errors: kinds.iter().map(|k| ClientError::new(*k, "no")).collect(),
        }
    }

    #[test]
    fn every_replica_is_asked_once_nearest_first() {
        let mut missing = [chunk(&[])];
        let mut next = || plan_reads(&mut missing).first().map(|read| read.node);
        assert_eq!(
            [next(), next(), next()],
            [Some(NodeId(1)), Some(NodeId(2)), None]
        );
    }

    #[test]
    fn chunk_is_lost_only_if_every_replica_has_answered() {
        use ErrorKind::{Corruption, NotFound, Unavailable};
        let kind_of = |missing: &[MissingChunk]| find_permanent_error(missing).map(|e| e.kind());
        assert_eq!(kind_of(&[chunk(&[NotFound, Unavailable])]), None);
        assert_eq!(kind_of(&[chunk(&[Unavailable, NotFound])]), None);
        let lost = [chunk(&[Unavailable]), chunk(&[Corruption, NotFound])];
        assert_eq!(kind_of(&lost), Some(Corruption));
    }
}
