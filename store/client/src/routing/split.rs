//! Requests with many chunk names that can be split into parts, and the merging of their replies.
//!
//! `dispatch` chooses the parts and sends them.

use std::collections::HashSet;

use bytes::Bytes;
use tidepool_proto::wire::{Request, join_names, request, response, split_bodies, split_names};
use tidepool_proto::{ChunkName, ErrorKind, GcRound};

use super::router::Outgoing;
use crate::error::ClientError;

/// Positions in the list of names of a request.
pub(super) type Positions = Vec<u32>;

/// A request that can be sent in parts.
pub(super) trait SplitRequest: Send + Sync {
    fn names(&self) -> &[ChunkName];
    /// Builds the request for the names at these positions.
    fn part(&self, positions: &[u32]) -> Outgoing;
    /// Merges the reply for one part into the combined reply.
    fn merge_reply(&mut self, reply: response::Op) -> Result<(), ClientError>;
}

/// Selects the names at these positions, encoded.
fn select_names(names: &[ChunkName], positions: &[u32]) -> Bytes {
    join_names(positions.iter().map(|i| &names[*i as usize]))
}

pub(super) struct SplitPin {
    request: request::Pin,
    names: Vec<ChunkName>,
    missing: HashSet<ChunkName>,
    /// The oldest round of any part; a commit rests on it. `NONE` (0) yields to any real round.
    lowest_round: GcRound,
}

impl SplitPin {
    pub(super) fn new(request: request::Pin) -> Result<Self, ClientError> {
        Ok(Self {
            names: split_names(&request.names)?,
            missing: HashSet::new(),
            lowest_round: GcRound::NONE,
            request,
        })
    }

    /// Returns the missing names in the order of the request.
    pub(super) fn into_reply(self) -> response::Op {
        let missing = self.names.iter().filter(|n| self.missing.contains(n));
        response::Op::Pinned(response::Pinned {
            missing: join_names(missing),
            round: self.lowest_round.0,
        })
    }
}

impl SplitRequest for SplitPin {
    fn names(&self) -> &[ChunkName] {
        &self.names
    }

    fn part(&self, positions: &[u32]) -> Outgoing {
        let op = request::Op::Pin(request::Pin {
            names: select_names(&self.names, positions),
            ..self.request.clone()
        });
        Request::from(op).into()
    }

    fn merge_reply(&mut self, reply: response::Op) -> Result<(), ClientError> {
        let response::Op::Pinned(pinned) = reply else {
            return Err(ClientError::unexpected_reply());
        };
        self.lowest_round = self.lowest_round.lower(GcRound(pinned.round));
        self.missing.extend(split_names(&pinned.missing)?);
        Ok(())
    }
}

/// Takes the names and the bodies out of a whole put.
pub(super) fn take_bodies(put: &mut request::Put) -> Result<Vec<(ChunkName, Bytes)>, ClientError> {
    let names = split_names(&std::mem::take(&mut put.names))?;
    let bodies = split_bodies(&put.lens, std::mem::take(&mut put.bodies))?;
    if bodies.len() != names.len() {
        let (names, bodies) = (names.len(), bodies.len());
        let text =
            format!("a put has {names} names and {bodies} bodies; it needs one body for each name");
        return Err(ClientError::new(ErrorKind::Invalid, text));
    }
    Ok(names.into_iter().zip(bodies).collect())
}

pub(super) struct SplitPut {
    request: request::Put,
    names: Vec<ChunkName>,
    bodies: Vec<Bytes>,
    reply: response::Put,
}

impl SplitPut {
    /// `request` has no names and bodies yet.
    pub(super) fn new(request: request::Put, bodies: Vec<(ChunkName, Bytes)>) -> Self {
        let (names, bodies) = bodies.into_iter().unzip();
        Self {
            reply: response::Put::default(),
            names,
            bodies,
            request,
        }
    }

    pub(super) fn into_reply(self) -> response::Put {
        self.reply
    }
}

impl SplitRequest for SplitPut {
    fn names(&self) -> &[ChunkName] {
        &self.names
    }

    fn part(&self, positions: &[u32]) -> Outgoing {
        let bodies = Vec::from_iter(positions.iter().map(|i| self.bodies[*i as usize].clone()));
        let lens = bodies
            .iter()
            .flat_map(|body| (body.len() as u32).to_le_bytes());
        let op = request::Op::Put(request::Put {
            names: select_names(&self.names, positions),
            lens: lens.collect(),
            ..self.request.clone()
        });
        let request = op.into();
        Outgoing { request, bodies }
    }

    fn merge_reply(&mut self, reply: response::Op) -> Result<(), ClientError> {
        let response::Op::Put(put) = reply else {
            return Err(ClientError::unexpected_reply());
        };
        self.reply.stored += put.stored;
        self.reply.stored_bytes += put.stored_bytes;
        self.reply.present += put.present;
        self.reply.round = GcRound(self.reply.round).lower(GcRound(put.round)).0;
        Ok(())
    }
}
