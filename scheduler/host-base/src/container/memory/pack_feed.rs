//! Hands packs to a page server in shared memory, for a process that reads them in sequence.
//! `packs.rs` makes no file for a pack that the server has then spent. See
//! `docs/design/58-lazy-memory.md`.

use std::collections::HashSet;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tidepool_basics::tasks;
use tidepool_proto::ChunkName;
use tidepool_runtime::{SlotChannel, SlotMemory, SlotRequest};
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::task::JoinSet;

/// The background leaves the packs to a server that awaits one, or has got one within this time.
const BUSY_TIME: Duration = Duration::from_millis(100);

/// Returns the plaintext of a pack, and also writes its file if the flag is set. Blocks.
pub(super) type FetchPack = Arc<dyn Fn(ChunkName, bool) -> Option<Vec<u8>> + Send + Sync>;

/// The progress of a claim's only server with its slots.
#[derive(Default)]
pub(super) struct Feed(Mutex<FeedState>);

#[derive(Default)]
struct FeedState {
    has_server: bool,
    /// All further packs need files.
    has_ended: bool,
    awaited_packs: usize,
    answered_at: Option<Instant>,
    spent: HashSet<ChunkName>,
}

impl Feed {
    /// Begins to answer a server, if it is the first one. `names` are the packs in its order.
    pub(super) fn open(
        self: &Arc<Self>,
        fetch: FetchPack,
        names: &[ChunkName],
    ) -> Option<SlotChannel> {
        let mut state = self.0.lock();
        if std::mem::replace(&mut state.has_server, true) || state.has_ended {
            return None;
        }
        let (channel, socket, memory) = SlotChannel::open().ok()?;
        let socket = UnixStream::from_std(socket).ok()?;
        let (this, names) = (self.clone(), names.to_vec());
        tasks::spawn(async move {
            let _ = this.answer(fetch, names, socket, Arc::new(memory)).await;
            this.end();
        });
        Some(channel)
    }

    /// Lets the background fetch all packs that are not spent yet.
    pub(super) fn end(&self) {
        self.0.lock().has_ended = true;
    }

    pub(super) fn note_spent(&self, name: ChunkName) {
        let mut state = self.0.lock();
        if !state.has_ended {
            state.spent.insert(name);
        }
    }

    pub(super) fn has_spent(&self) -> bool {
        !self.0.lock().spent.is_empty()
    }

    pub(super) fn drop_spent(&self, names: &[ChunkName]) -> Vec<ChunkName> {
        let state = self.0.lock();
        Vec::from_iter(names.iter().copied().filter(|n| !state.spent.contains(n)))
    }

    pub(super) async fn wait_until_idle(&self) {
        let is_busy = || {
            let state = self.0.lock();
            let is_recent = state.answered_at.is_some_and(|at| at.elapsed() < BUSY_TIME);
            !state.has_ended && (state.awaited_packs > 0 || is_recent)
        };
        while is_busy() {
            tokio::time::sleep(BUSY_TIME).await;
        }
    }

    /// Ends with the server. After an error, the closed socket sends the server to the files.
    async fn answer(
        &self,
        fetch: FetchPack,
        names: Vec<ChunkName>,
        socket: UnixStream,
        memory: Arc<SlotMemory>,
    ) -> io::Result<()> {
        let find_name = |pack: u32| names.get(pack as usize).ok_or(io::ErrorKind::InvalidData);
        let (mut socket, mut fills) = (BufReader::new(socket), JoinSet::new());
        let (mut message, mut received) = ([0; 8], 0);
        loop {
            tokio::select! {
                Some(answer) = fills.join_next() => {
                    let answer: [u8; 8] = answer?;
                    socket.write_all(&answer).await?;
                    let mut state = self.0.lock();
                    (state.awaited_packs, state.answered_at) = (fills.len(), Some(Instant::now()));
                }
                read = socket.read(&mut message[received..]) => match read? {
                    0 => return Ok(()),
                    len => received += len,
                },
            }
            if received < message.len() {
                continue;
            }
            received = 0;
            match SlotRequest::decode(message) {
                SlotRequest::Spent { pack } => self.note_spent(*find_name(pack)?),
                SlotRequest::Fill { pack, slot } => {
                    let mut state = self.0.lock();
                    state.awaited_packs = fills.len() + 1;
                    let (name, needs_file) = (*find_name(pack)?, state.has_ended);
                    let (fetch, memory) = (fetch.clone(), memory.clone());
                    // After a refusal, the server asks for the file, and learns of a loss.
                    let fill = move || memory.fill(slot, fetch(name, needs_file).as_deref());
                    fills.spawn_blocking(fill);
                }
            }
        }
    }
}
