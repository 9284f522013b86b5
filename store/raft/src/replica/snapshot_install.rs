//! Installs a raft snapshot: fetches its rows into the staging area, then the bodies that they
//! name, and only then hands the snapshot to raft.
//!
//! A leader's `MsgSnapshot`, the *announcement*, starts it. `multi_raft::fetches` executes each
//! [`InstallStep`].
//!
//! The replica stays a member meanwhile. A new term ends the installation.
//! See `docs/design/12-raft-snapshots.md`.

use bytes::Bytes;
use raft::eraftpb::{ConfState, Message};
use tidepool_proto::{ChunkName, GroupId, NodeId};
use tidepool_store_state_machine::bugs::{Bug, is_armed};
use tidepool_store_state_machine::keys::{self, Table};

use super::pending_appends::MAX_FETCH;
use crate::disk::{Disk, DiskError, DiskOp};
use crate::ids::{FetchId, LogIndex, LogPosition};
use crate::page::{Page, PageRequest};

/// Rows that are searched for missing bodies at a time.
const ROWS_PER_SEARCH: usize = 1024;
/// Searches in one step. All groups of the node wait meanwhile; the next tick continues.
const SEARCHES_PER_STEP: usize = 8;
/// Ticks between a failed fetch and the next.
const RETRY_TICKS: u32 = 10;

/// The next step of an installation.
pub(crate) enum InstallStep {
    FetchPage(PageRequest),
    FetchBodies(Vec<ChunkName>),
    /// Rows and bodies are complete: raft may process the message, which installs the snapshot.
    Process(Box<Message>),
    Wait,
}

/// The part of an installation that is under way.
enum Phase {
    /// Pages of rows are fetched and staged. `last_key` is the last staged one.
    Rows { last_key: Vec<u8> },
    /// All rows are staged. Those up to `searched_to` have their bodies.
    Bodies { searched_to: Vec<u8> },
}

/// The sender's frozen state of the group, from which all pages come.
struct View {
    id: u64,
    applied: LogPosition,
    members: ConfState,
}

pub(crate) struct SnapshotInstall {
    group: GroupId,
    pub(crate) sender: NodeId,
    /// The announcement, which raft gets at the end with the metadata of the view.
    message: Message,
    /// Known after the first page.
    view: Option<View>,
    phase: Phase,
    /// Chunks that a source reported as gone.
    gone: Vec<ChunkName>,
    /// The fetch under way.
    pub(crate) fetch: Option<FetchId>,
    retry_ticks: u32,
    /// The bodies that the last fetch was for.
    last_missing: Vec<ChunkName>,
    /// Failed fetches of bodies since `searched_to` last moved. Each one selects another source.
    pub(crate) failed_fetches: usize,
}

impl SnapshotInstall {
    pub(crate) fn new(group: GroupId, sender: NodeId, message: Message) -> Self {
        Self {
            group,
            sender,
            message,
            view: None,
            phase: Phase::Rows {
                last_key: Vec::new(),
            },
            gone: Vec::new(),
            fetch: None,
            retry_ticks: 0,
            last_missing: Vec::new(),
            failed_fetches: 0,
        }
    }

    /// Returns whether an announcement of this leader is a repetition.
    pub(crate) fn is_repeated_by(&self, sender: NodeId, term: u64) -> bool {
        self.sender == sender && self.message.term == term
    }

    pub(crate) fn term(&self) -> u64 {
        self.message.term
    }

    /// Returns the index of the view, or 0 before the first page.
    pub(crate) fn index(&self) -> LogIndex {
        let view = self.view.as_ref();
        view.map_or(LogIndex::ZERO, |view| view.applied.index)
    }

    pub(crate) fn tick(&mut self) {
        self.retry_ticks = self.retry_ticks.saturating_sub(1);
    }

    pub(crate) fn next_step<D: Disk>(&mut self, disk: &D) -> Result<InstallStep, DiskError> {
        if self.fetch.is_some() || self.retry_ticks > 0 {
            return Ok(InstallStep::Wait);
        }
        let searched_to = match &self.phase {
            Phase::Bodies { searched_to } => searched_to.clone(),
            Phase::Rows { last_key } => {
                return Ok(InstallStep::FetchPage(PageRequest {
                    group: self.group.0,
                    // 0 asks the sender to freeze a new view.
                    view: self.view.as_ref().map_or(0, |view| view.id),
                    after: Bytes::copy_from_slice(last_key),
                }));
            }
        };
        self.search_bodies(disk, searched_to)
    }

    /// Searches the staged rows after `searched_to` for chunks without a body.
    fn search_bodies<D: Disk>(
        &mut self,
        disk: &D,
        mut searched_to: Vec<u8>,
    ) -> Result<InstallStep, DiskError> {
        let chunk_rows = keys::table(Table::Chunk);
        for _ in 0..SEARCHES_PER_STEP {
            let rows = disk.staged(self.group, &chunk_rows, &searched_to, ROWS_PER_SEARCH)?;
            let Some((last_key, _)) = rows.last() else {
                return Ok(self.complete());
            };
            let mut missing = Vec::new();
            for (key, _) in &rows {
                let name = parse_chunk_key(self.group, key)?;
                if !self.gone.contains(&name) && !disk.has_body(&name)? {
                    missing.push(name);
                }
                if missing.len() == MAX_FETCH {
                    break;
                }
            }
            if !missing.is_empty() && !is_armed(Bug::InstallBeforeBodies) {
                // The last fetch brought nothing. Wait before the next one.
                if missing == self.last_missing {
                    self.handle_failed_bodies();
                    return Ok(InstallStep::Wait);
                }
                self.last_missing.clone_from(&missing);
                return Ok(InstallStep::FetchBodies(missing));
            }
            self.last_missing.clear();
            self.failed_fetches = 0;
            self.gone.clear();
            searched_to.clone_from(last_key);
            self.phase = Phase::Bodies {
                searched_to: searched_to.clone(),
            };
        }
        Ok(InstallStep::Wait)
    }

    /// Returns the announcement with the position and members of the view, which may be newer.
    fn complete(&mut self) -> InstallStep {
        let mut message = std::mem::take(&mut self.message);
        let (Some(snapshot), Some(view)) = (&mut message.snapshot, self.view.take()) else {
            return InstallStep::Wait;
        };
        let metadata = snapshot.metadata.get_or_insert_default();
        metadata.index = view.applied.index.0;
        metadata.term = view.applied.term;
        metadata.conf_state = Some(view.members);
        InstallStep::Process(Box::new(message))
    }

    /// Returns the writes that stage a page. `None`: the page is invalid, and the installation
    /// starts again.
    pub(crate) fn handle_page(&mut self, page: Page) -> Option<Vec<DiskOp>> {
        self.fetch = None;
        let ops = self.stage_page(page);
        if ops.is_none() {
            self.restart();
        }
        ops
    }

    /// Returns the writes that stage a page, or `None` if the page is malformed, older than the
    /// announcement, or does not continue the earlier pages.
    fn stage_page(&mut self, page: Page) -> Option<Vec<DiskOp>> {
        let announced = self.message.snapshot.as_ref()?.metadata.as_ref()?.index;
        let members = page.decode_members()?;
        let applied = LogPosition {
            index: LogIndex(page.index),
            term: page.term,
        };
        let mut ops = Vec::new();
        match &self.view {
            None => ops.push(DiskOp::ClearStage { group: self.group }),
            Some(view) => {
                if (page.view, applied) != (view.id, view.applied) {
                    return None;
                }
            }
        }
        if page.index < announced || page.term == 0 {
            return None;
        }
        let Phase::Rows { last_key } = &mut self.phase else {
            return None;
        };
        for row in &page.rows {
            if *row.key <= **last_key || !is_row_key(&row.key) {
                return None;
            }
            *last_key = row.key.to_vec();
            ops.push(DiskOp::Stage {
                group: self.group,
                key: row.key.to_vec(),
                value: row.value.to_vec(),
            });
        }
        if page.rows.is_empty() && !page.last {
            return None;
        }
        self.view = Some(View {
            id: page.view,
            applied,
            members,
        });
        if page.last {
            self.phase = Phase::Bodies {
                searched_to: Vec::new(),
            };
        }
        Some(ops)
    }

    /// Notes the end of a fetch of bodies, and the chunks that the source reported as gone.
    pub(crate) fn handle_bodies(&mut self, gone: Vec<ChunkName>) {
        self.fetch = None;
        self.gone.extend(gone);
    }

    /// After a failed fetch of bodies the staged rows stay valid. After a failed fetch of a page
    /// the sender may have closed the view, so the installation starts again.
    pub(crate) fn handle_failed_fetch(&mut self) {
        self.fetch = None;
        if matches!(self.phase, Phase::Bodies { .. }) {
            self.handle_failed_bodies();
        } else {
            self.restart();
        }
    }

    fn handle_failed_bodies(&mut self) {
        self.last_missing.clear();
        self.failed_fetches += 1;
        self.retry_ticks = RETRY_TICKS;
    }

    fn restart(&mut self) {
        self.view = None;
        self.phase = Phase::Rows {
            last_key: Vec::new(),
        };
        self.retry_ticks = RETRY_TICKS;
    }
}

/// Returns whether a row from another node can be staged. A chunk key needs a whole name.
fn is_row_key(key: &[u8]) -> bool {
    let is_chunk = key.starts_with(&keys::table(Table::Chunk));
    !key.is_empty() && (!is_chunk || key.len() == 1 + size_of::<ChunkName>())
}

fn parse_chunk_key(group: GroupId, key: &[u8]) -> Result<ChunkName, DiskError> {
    match <[u8; 32]>::try_from(&key[1..]) {
        Ok(name) => Ok(ChunkName(name)),
        Err(_) => Err(DiskError::Corruption(format!(
            "a staged chunk row of group {group} has a key of {} bytes instead of 33",
            key.len()
        ))),
    }
}
