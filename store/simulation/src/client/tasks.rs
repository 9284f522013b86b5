//! [`ClientTasks`]: the running clients and their open calls.
//!
//! The world polls a client when one of its calls ends, so the futures need no waker.

use std::collections::{BTreeMap, BTreeSet};
use std::task::{Context, Waker};

use super::Task;
use crate::messages::CallId;

#[derive(Default)]
pub(crate) struct ClientTasks {
    tasks: BTreeMap<u32, Task>,
    /// Clients that keep the cluster in order while it converges.
    admins: BTreeSet<u32>,
    open_calls: BTreeSet<u64>,
}

impl ClientTasks {
    /// Adds a client and runs it up to its first pause.
    pub(crate) fn add(&mut self, id: u32, task: Task, is_admin: bool) {
        self.tasks.insert(id, task);
        if is_admin {
            self.admins.insert(id);
        }
        self.poll(id);
    }

    pub(crate) fn poll(&mut self, id: u32) {
        let Some(mut task) = self.tasks.remove(&id) else {
            return;
        };
        let mut context = Context::from_waker(Waker::noop());
        if task.as_mut().poll(&mut context).is_pending() {
            self.tasks.insert(id, task);
        }
    }

    pub(crate) fn stop_all_but_admins(&mut self) {
        self.tasks.retain(|id, _| self.admins.contains(id));
    }

    pub(crate) fn open_call(&mut self, call: CallId) {
        self.open_calls.insert(call.number);
    }

    /// Closes a call. Returns false if it was closed before.
    pub(crate) fn close_call(&mut self, call: CallId) -> bool {
        self.open_calls.remove(&call.number)
    }
}
