//! Upload of chunks: sessions, pins and bodies. Large calls are split into concurrent requests.
//!
//! A host first *pins* chunk names: it learns which ones the store lacks, and protects the others
//! from the current round of garbage collection. It then puts the missing bodies. A *session*
//! groups these calls; a collection gives open sessions time to finish.

use std::collections::HashSet;

use bytes::Bytes;
use tidepool_proto::body::MAX_BODY_LEN;
use tidepool_proto::wire::{
    MAX_NAMES, MAX_PUT_BODIES, MAX_PUT_BYTES, join_names, request, response, split_names,
};
use tidepool_proto::{ChunkName, ErrorKind, GcRound, SessionId};

use super::Client;
use super::requests::unique_names;
use crate::error::ClientError;
use crate::futures::{BoxFuture, try_join_bounded};
use crate::records::{Pinned, PutStats};

type NamedBody = (ChunkName, Bytes);

impl Client {
    /// Pins chunks for a session and returns those that the store lacks, each once, in order.
    ///
    /// The first call of a session opens it; each further call extends it. A commit that names the
    /// returned round either precedes every collection that could take the chunks, or is refused.
    pub async fn pin(
        &self,
        session: SessionId,
        names: &[ChunkName],
    ) -> Result<Pinned, ClientError> {
        let names = unique_names(names);
        let ttl = self.router.config.session_ttl;
        self.sessions.add(session, names.iter(), ttl);
        let mut pinned = Pinned::default();
        for part in names.chunks(MAX_NAMES) {
            let op = request::Op::Pin(request::Pin {
                session: Bytes::copy_from_slice(&session.0),
                ttl_ms: self.session_ttl_ms(),
                names: join_names(part),
                follows_splits: true,
            });
            let response::Op::Pinned(reply) = self.router.call(op).await? else {
                return Err(ClientError::unexpected_reply());
            };
            pinned.missing.extend(split_names(&reply.missing)?);
            pinned.round = pinned.round.lower(GcRound(reply.round));
        }
        Ok(pinned)
    }

    /// Stores bodies. They are durable and pinned for the session when this returns. The store does
    /// not write a body again that it already has.
    ///
    /// A node in this process trusts the bodies. So check those that come from a disk or a network.
    pub async fn put(
        &self,
        session: SessionId,
        bodies: Vec<(ChunkName, Bytes)>,
    ) -> Result<PutStats, ClientError> {
        self.put_boxed(session, bodies).await
    }

    /// Boxed, so that calling crates do not compile it again.
    #[inline(never)]
    fn put_boxed(
        &self,
        session: SessionId,
        bodies: Vec<NamedBody>,
    ) -> BoxFuture<'_, Result<PutStats, ClientError>> {
        Box::pin(self.put_in_batches(session, bodies))
    }

    async fn put_in_batches(
        &self,
        session: SessionId,
        bodies: Vec<NamedBody>,
    ) -> Result<PutStats, ClientError> {
        let puts = split_into_batches(bodies)?.into_iter().map(|batch| {
            let client = self.clone();
            async move { client.put_batch(session, batch).await }
        });
        let mut total = PutStats::default();
        for (_, batch) in try_join_bounded(puts).await? {
            total.stored += batch.stored;
            total.stored_bytes += batch.stored_bytes;
            total.present += batch.present;
            total.round = total.round.lower(batch.round);
        }
        Ok(total)
    }

    async fn put_batch(
        &self,
        session: SessionId,
        batch: Vec<NamedBody>,
    ) -> Result<PutStats, ClientError> {
        let names = batch.iter().map(|(name, _)| name);
        (self.sessions).add(session, names, self.router.config.session_ttl);
        let put = request::Put {
            session: Bytes::copy_from_slice(&session.0),
            ttl_ms: self.session_ttl_ms(),
            follows_splits: true,
            ..request::Put::default()
        };
        let reply = self.router.put(put, batch).await?;
        Ok(PutStats {
            stored: reply.stored,
            stored_bytes: reply.stored_bytes,
            present: reply.present,
            round: GcRound(reply.round),
        })
    }

    /// Ends a session, so that no collection waits for it. An unknown session counts as ended.
    pub async fn end_session(&self, session: SessionId) -> Result<(), ClientError> {
        let op = request::Op::EndSession(request::EndSession {
            session: Bytes::copy_from_slice(&session.0),
            names: join_names(&self.sessions.take(session)),
        });
        self.call_for_ack(op).await
    }

    fn session_ttl_ms(&self) -> u64 {
        u64::try_from(self.router.config.session_ttl.as_millis()).unwrap_or(u64::MAX)
    }
}

/// Splits bodies into batches that fit one request each. Repeated names are dropped.
fn split_into_batches(bodies: Vec<NamedBody>) -> Result<Vec<Vec<NamedBody>>, ClientError> {
    let mut seen = HashSet::with_capacity(bodies.len());
    let mut batches: Vec<Vec<NamedBody>> = Vec::new();
    let mut batch_bytes = 0;
    for (name, body) in bodies {
        if body.len() > MAX_BODY_LEN {
            return Err(ClientError::new(
                ErrorKind::Invalid,
                format!(
                    "the body of chunk {name} has {} bytes; the limit is {MAX_BODY_LEN}",
                    body.len()
                ),
            ));
        }
        if !seen.insert(name) {
            continue;
        }
        match batches.last_mut() {
            Some(batch)
                if batch.len() < MAX_PUT_BODIES && batch_bytes + body.len() <= MAX_PUT_BYTES =>
            {
                batch_bytes += body.len();
                batch.push((name, body));
            }
            _ => {
                batch_bytes = body.len();
                batches.push(vec![(name, body)]);
            }
        }
    }
    Ok(batches)
}
