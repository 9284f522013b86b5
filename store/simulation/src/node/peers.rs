//! Messages of other nodes: raft envelopes, fetched bodies, pages of raft snapshots, repairs.
//!
//! [`Node::process_inbox`] passes each packet here.

use tidepool_proto::{ChunkName, GroupId, NodeId};
use tidepool_store_raft::{
    Disk, Envelope, Input, LogIndex, MultiRaftError, Page, PageRequest, Row,
};
use tidepool_store_state_machine::keys;

use super::Node;
use crate::disk::Body;
use crate::messages::Packet;

/// The number of snapshot views that a node keeps.
const MAX_SNAPSHOT_VIEWS: usize = 4;

/// The frozen state of a group from which a raft snapshot is read page by page.
pub(super) struct SnapshotView {
    /// The part that all pages have in common.
    head: Page,
    rows: Vec<Row>,
}

/// The bodies that a node can send to another one, and the requested chunks that were collected.
struct FoundBodies {
    whole: Vec<ChunkName>,
    gone: Vec<ChunkName>,
}

impl Node {
    pub(super) fn handle_packet(
        &mut self,
        now_ms: u64,
        from: NodeId,
        packet: Packet,
    ) -> Result<(), MultiRaftError> {
        self.mending.note_packet(from, self.uptime);
        match packet {
            Packet::Envelopes(envelopes) => self.handle_envelopes(now_ms, from, envelopes)?,
            Packet::FetchBodies {
                fetch,
                group,
                up_to,
                names,
            } => {
                let FoundBodies { whole, gone } = self.find_bodies(group, up_to, &names);
                self.send(from, Packet::Bodies { fetch, whole, gone });
            }
            Packet::FetchPage { fetch, request } => {
                let packet = match self.read_page(&request) {
                    Some(page) => Packet::Page { fetch, page },
                    None => Packet::NoPage { fetch },
                };
                self.send(from, packet);
            }
            Packet::Bodies { fetch, whole, gone } if fetch.run == self.run => {
                let fetch = fetch.id;
                let disk = self.raft.disk_mut();
                let stored = whole.into_iter().all(|name| disk.put_body(name).is_ok());
                let input = match stored {
                    true => Input::BodiesFetched { fetch, gone },
                    false => Input::FetchFailed { fetch },
                };
                self.raft.handle(now_ms, input)?;
            }
            Packet::Page { fetch, page } if fetch.run == self.run => {
                let fetch = fetch.id;
                self.raft
                    .handle(now_ms, Input::PageFetched { fetch, page })?;
            }
            Packet::NoPage { fetch } if fetch.run == self.run => {
                let fetch = fetch.id;
                self.raft.handle(now_ms, Input::FetchFailed { fetch })?;
            }
            Packet::HandOver {
                fetch,
                group,
                names,
            } => {
                if self.take_bodies_over(group, names) {
                    self.send(from, Packet::HandedOver { fetch });
                }
            }
            Packet::HandedOver { fetch } if fetch.run == self.run => {
                let fetch = fetch.id;
                self.raft.handle(now_ms, Input::HandedOver { fetch })?;
            }
            // Replies to an earlier run of the process.
            Packet::Bodies { .. }
            | Packet::Page { .. }
            | Packet::NoPage { .. }
            | Packet::HandedOver { .. } => {}
            Packet::FetchRepair { names } => self.send_repair(from, names),
            Packet::Repair { names } => self.repair_bodies(names),
            Packet::Survey { began } => {
                let view = Box::new(self.describe_view());
                self.send(from, Packet::View { began, view });
            }
            Packet::View { began, view } => self.accept_view(from, began, *view),
        }
        Ok(())
    }

    fn handle_envelopes(
        &mut self,
        now_ms: u64,
        from: NodeId,
        envelopes: Vec<Vec<u8>>,
    ) -> Result<(), MultiRaftError> {
        for bytes in envelopes {
            match Envelope::decode(&bytes) {
                Ok(envelope) => {
                    let input = Input::Message { from, envelope };
                    self.raft.handle(now_ms, input)?;
                }
                Err(e) => self.report_violation(format!(
                    "node {} cannot decode an envelope of node {from}: {e}",
                    self.id
                )),
            }
        }
        Ok(())
    }

    /// Finds a few of the requested bodies. A chunk without a body counts as collected only if its
    /// row is absent too, and this node has applied the log up to `up_to`.
    fn find_bodies(&mut self, group: GroupId, up_to: LogIndex, names: &[ChunkName]) -> FoundBodies {
        let applied = self.raft.status(group).map(|s| s.applied);
        let most = self.rng.between(1, 8) as usize;
        let (mut whole, mut gone) = (Vec::new(), Vec::new());
        for name in names {
            let disk = self.raft.disk_mut();
            match disk.read_body(name) {
                Some(Body::Whole) => whole.push(*name),
                Some(Body::Damaged) => {}
                None => {
                    let row = disk.get(group, &keys::chunk(name));
                    if matches!(row, Ok(None)) && applied.is_some_and(|a| a >= up_to) {
                        gone.push(*name);
                    }
                }
            }
        }
        whole.truncate(most);
        FoundBodies { whole, gone }
    }

    /// Reads a page of a raft snapshot. The first page freezes a view for the others.
    fn read_page(&mut self, request: &PageRequest) -> Option<Page> {
        let view_id = match request.view {
            0 => self.freeze_view(GroupId(request.group))?,
            id => id,
        };
        let most = self.rng.between(3, 40) as usize;
        let view = self.snapshot_views.get(&view_id)?;
        let mut rows = view.rows.iter().filter(|r| *r.key > *request.after);
        let page_rows: Vec<Row> = rows.by_ref().take(most).cloned().collect();
        Some(Page {
            view: view_id,
            rows: page_rows,
            last: rows.next().is_none(),
            ..view.head.clone()
        })
    }

    fn freeze_view(&mut self, group: GroupId) -> Option<u64> {
        let head = self.raft.view_point(group)?.page_head();
        let rows = self
            .raft
            .disk()
            .replica(group)?
            .rows
            .iter()
            .map(|(k, v)| Row {
                key: k.clone().into(),
                value: v.clone().into(),
            });
        let view = SnapshotView {
            head,
            rows: rows.collect(),
        };
        let id = self.new_token().0;
        self.snapshot_views.insert(id, view);
        while self.snapshot_views.len() > MAX_SNAPSHOT_VIEWS {
            self.snapshot_views.pop_first();
        }
        Some(id)
    }
}
