//! Outputs for the caller: actions, and envelopes that leave together.
//!
//! The steps of `MultiRaft` queue them; `MultiRaft::poll_action` hands them out.

use std::collections::{BTreeMap, VecDeque};

use tidepool_proto::{GroupId, NodeId};

use crate::api::Action;
use crate::envelope::{Body, Envelope};

#[derive(Default)]
pub(crate) struct Outputs {
    actions: VecDeque<Action>,
    /// Envelopes by receiving node, in sending order.
    envelopes: BTreeMap<NodeId, Vec<Envelope>>,
}

impl Outputs {
    pub(crate) fn push(&mut self, action: Action) {
        self.actions.push_back(action);
    }

    pub(crate) fn pop(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// Queues an envelope until the next [`Outputs::flush_envelopes`].
    pub(crate) fn send(&mut self, to: NodeId, group: GroupId, body: Body) {
        let group = group.0;
        let envelope = Envelope { group, body };
        self.envelopes.entry(to).or_default().push(envelope);
    }

    /// Turns the queued envelopes into one [`Action::Send`] for each node.
    pub(crate) fn flush_envelopes(&mut self) {
        for (to, envelopes) in std::mem::take(&mut self.envelopes) {
            self.push(Action::Send { to, envelopes });
        }
    }
}
