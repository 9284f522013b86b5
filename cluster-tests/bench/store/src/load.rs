//! Durable puts of one body per request. Each client has its own connection and one open request.
//! `replicated.rs` runs them against the store and etcd.

use std::time::{Duration, Instant};

use anyhow::Result;
use bytes::Bytes;
use tidepool_proto::{ChunkName, DomainKey, SessionId};
use tidepool_store_client::Client;

use crate::etcd::EtcdClient;
use crate::stats::ms;

/// Room for the frame that encoding adds to a body's plaintext.
pub(crate) const FRAME_BYTES: usize = 64;

pub(crate) enum Target {
    Store(Client, SessionId),
    Etcd(EtcdClient),
}

/// A client that puts the same body under new names, so that no time is spent on making bodies.
pub(crate) struct Putter {
    target: Target,
    body: Bytes,
}

/// Returns a new random name.
pub(crate) fn random_name() -> ChunkName {
    ChunkName(rand::random())
}

/// Makes an incompressible body.
pub(crate) fn make_body(len: usize) -> Bytes {
    let mut plain = vec![0; len];
    blake3::Hasher::new()
        .update(&rand::random::<[u8; 16]>())
        .finalize_xof()
        .fill(&mut plain);
    let key = DomainKey::new([7; 32]);
    key.encode(&key.name(&plain), &plain, &[], None).into()
}

/// The result of a round of puts.
pub(crate) struct Round {
    pub(crate) bytes: u64,
    pub(crate) took: Duration,
    /// The latency of each put, in milliseconds.
    pub(crate) latencies: Vec<f64>,
}

impl Putter {
    pub(crate) fn store(client: Client, body: Bytes) -> Self {
        let target = Target::Store(client, SessionId(rand::random()));
        Self { target, body }
    }

    pub(crate) fn etcd(client: EtcdClient, body: Bytes) -> Self {
        let target = Target::Etcd(client);
        Self { target, body }
    }

    async fn put(&self) -> Result<()> {
        let name = random_name();
        match &self.target {
            Target::Store(client, session) => {
                let put = client
                    .put(*session, vec![(name, self.body.clone())])
                    .await?;
                anyhow::ensure!(put.stored == 1, "a body with a new name existed already");
                Ok(())
            }
            Target::Etcd(client) => {
                let key = Bytes::copy_from_slice(&name.0);
                client.put(key, self.body.clone()).await
            }
        }
    }

    /// Returns this client for the next round, the bytes that it put, and its latencies.
    async fn run(self, time: Duration, max_bytes: u64) -> Result<(Self, u64, Vec<f64>)> {
        let begun = Instant::now();
        let (mut bytes, mut latencies) = (0, Vec::new());
        while begun.elapsed() < time && bytes < max_bytes {
            let at = Instant::now();
            self.put().await?;
            latencies.push(ms(at.elapsed()));
            bytes += self.body.len() as u64;
        }
        Ok((self, bytes, latencies))
    }
}

/// Lets all clients put for this time, or until each has put `max_bytes` bytes.
pub(crate) async fn run_round(
    putters: &mut Vec<Putter>,
    time: Duration,
    max_bytes: u64,
) -> Result<Round> {
    let begun = Instant::now();
    let mut tasks = tokio::task::JoinSet::new();
    for putter in putters.drain(..) {
        tasks.spawn(putter.run(time, max_bytes));
    }
    let (mut bytes, mut latencies) = (0, Vec::new());
    while let Some(done) = tasks.join_next().await {
        let (putter, its_bytes, its_latencies) = done??;
        putters.push(putter);
        bytes += its_bytes;
        latencies.extend(its_latencies);
    }
    Ok(Round {
        bytes,
        took: begun.elapsed(),
        latencies,
    })
}
