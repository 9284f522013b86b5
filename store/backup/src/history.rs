//! Reads the turns and checkpoints of a sandbox from the store, in pages that stay equal from one
//! backup to the next.

use std::collections::{BTreeSet, HashSet, VecDeque};

use bytes::Bytes;
use tidepool_proto::history::HistoryRow;
use tidepool_proto::manifest::Manifest;
use tidepool_proto::{CheckpointId, ErrorKind, SandboxId, TreeId, TurnNo};
use tidepool_store_client::{Client, HistoryTable, SandboxRecord};

use crate::error::{BackupError, Result};

/// A page has the rows of the turns whose numbers are equal when divided by this.
const PAGE_TURNS: u64 = 64;

/// A position in one table, which ends with the sandbox's last turn.
struct Cursor {
    sandbox: SandboxId,
    table: HistoryTable,
    last_turn: TurnNo,
    fetched: VecDeque<(TurnNo, Bytes)>,
    next: Option<TurnNo>,
}

impl Cursor {
    fn new(sandbox: &SandboxRecord, table: HistoryTable) -> Self {
        Self {
            sandbox: sandbox.id,
            table,
            last_turn: sandbox.last_turn,
            fetched: VecDeque::new(),
            next: Some(TurnNo(0)),
        }
    }

    /// Returns the number of the page that the next record belongs to.
    async fn peek_page(&mut self, store: &Client) -> Result<Option<u64>> {
        if self.fetched.is_empty()
            && let Some(from) = self.next
        {
            let page = store.read_history_page(self.sandbox, self.table, from);
            let page = page.await?;
            (self.fetched, self.next) = (page.records.into(), page.next);
        }
        let turn = self.fetched.front().map(|(turn, _)| *turn);
        let turn = turn.filter(|turn| *turn <= self.last_turn);
        Ok(turn.map(|turn| turn.0 / PAGE_TURNS))
    }

    async fn take_page(&mut self, store: &Client, page: u64) -> Result<Vec<(TurnNo, Bytes)>> {
        let mut records = Vec::new();
        while self.peek_page(store).await? == Some(page) {
            records.extend(self.fetched.pop_front());
        }
        Ok(records)
    }
}

/// Reads the history up to the last turn of one record of a sandbox, which may go on meanwhile.
pub(crate) struct HistoryReader<'a> {
    store: &'a Client,
    sandbox: &'a SandboxRecord,
    kept: HashSet<CheckpointId>,
    turns: Cursor,
    manifests: Cursor,
    has_last_turn: bool,
    /// The image of the head, once its manifest was read.
    image: Option<TreeId>,
}

impl<'a> HistoryReader<'a> {
    pub(crate) async fn open(store: &'a Client, sandbox: &'a SandboxRecord) -> Result<Self> {
        Ok(Self {
            store,
            sandbox,
            kept: store.kept(sandbox.id).await?.into_iter().collect(),
            turns: Cursor::new(sandbox, HistoryTable::Turns),
            manifests: Cursor::new(sandbox, HistoryTable::Manifests),
            has_last_turn: false,
            image: None,
        })
    }

    pub(crate) async fn read_page(&mut self) -> Result<Option<Vec<HistoryRow>>> {
        let of_turns = self.turns.peek_page(self.store).await?;
        let of_manifests = self.manifests.peek_page(self.store).await?;
        let Some(page) = of_turns.into_iter().chain(of_manifests).min() else {
            return Ok(None);
        };
        let mut rows = Vec::new();
        for (turn, manifest) in self.manifests.take_page(self.store, page).await? {
            let id = Manifest::id_of(&manifest);
            if Some(id) == self.sandbox.head {
                self.image = Some(Manifest::decode(&manifest)?.image);
            }
            rows.push(HistoryRow::Checkpoint {
                turn,
                is_kept: self.kept.contains(&id),
                manifest: manifest.into(),
            });
        }
        for (turn, record) in self.turns.take_page(self.store, page).await? {
            self.has_last_turn |= turn == self.sandbox.last_turn;
            rows.push(HistoryRow::Turn(record.into()));
        }
        Ok(Some(rows))
    }

    /// Returns the sandbox's image. Fails if the last turn or its checkpoint expired meanwhile.
    pub(crate) fn finish(self) -> Result<TreeId> {
        self.image.filter(|_| self.has_last_turn).ok_or_else(|| {
            let last = self.sandbox.last_turn;
            let text = format!("the store lacks turn {last} or its checkpoint");
            BackupError::new(ErrorKind::NotFound, text)
        })
    }
}

/// Returns the turns of a sandbox's checkpoints that lack chunks.
pub(crate) async fn find_broken_checkpoints(
    store: &Client,
    id: SandboxId,
) -> Result<BTreeSet<TurnNo>> {
    let mut broken = BTreeSet::new();
    for (turn, checkpoint, _) in store.manifests(id).await? {
        match store.is_broken(id, checkpoint).await {
            Err(e) if e.kind() == ErrorKind::NotFound => {}
            is_broken => broken.extend(is_broken?.then_some(turn)),
        }
    }
    Ok(broken)
}
