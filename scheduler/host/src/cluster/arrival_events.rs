//! The events and metrics of a sandbox that the store has given to this host. `arrival.rs` calls
//! this. Nothing here waits for the store.

use std::time::Duration;

use tidepool_proto::HostId;
use tidepool_proto::api::{Arrival, RestoreInfo};
use tidepool_proto::hosts::Assignment;
use tidepool_proto::mask::Disturbance;

use crate::error::HostError;
use crate::events::NewEvent;
use crate::host::Host;
use crate::metrics::METRICS;
use crate::operations::restore::incidents::Occasion;
use crate::sandbox::Sandbox;

/// One attempt to restore an assigned sandbox.
pub(super) struct ArrivalEvents<'a> {
    host: &'a Host,
    sandbox: &'a Sandbox,
    assignment: &'a Assignment,
    /// Its host was lost, or another one has failed to restore it.
    is_failover: bool,
    /// This host has failed before. Its further attempts would fill the log.
    is_retry: bool,
    /// The sandbox has run on this host under the same assignment.
    is_return: bool,
}

impl<'a> ArrivalEvents<'a> {
    pub(super) fn begin(
        host: &'a Host,
        me: HostId,
        sandbox: &'a Sandbox,
        assignment: &'a Assignment,
    ) -> Self {
        // After a reboot, a host restores its sandboxes under their old assignments.
        let is_new = sandbox.assignment() != assignment.version;
        let is_displaced =
            assignment.find_lost_host().is_some() || !assignment.refused_by.is_empty();
        let events = Self {
            host,
            sandbox,
            assignment,
            is_failover: is_new && is_displaced,
            is_return: !is_new,
            is_retry: assignment.refusals().any(|id| id == me.0),
        };
        if events.is_failover && !events.is_retry {
            let (name, reason) = (&sandbox.record.name, &assignment.reason);
            let message = format!("restoring sandbox {name}: {reason}");
            host.events
                .note(events.describe("failover.started", message));
        }
        events
    }

    pub(super) fn find_occasion(&self) -> Occasion {
        if self.is_failover {
            let why = &self.assignment.reason;
            Occasion::Setback(Disturbance::Failover { why }.judge())
        } else if self.is_return {
            Occasion::Return
        } else {
            Occasion::Plan
        }
    }

    fn describe(&self, kind: &str, message: String) -> NewEvent {
        let event = NewEvent::new(kind, message).about(&self.sandbox.record.name, self.sandbox.id);
        let from = self.assignment.find_lost_host();
        (event.with("reason", &self.assignment.reason))
            .with_optional("from", from.filter(|_| self.is_failover))
    }

    pub(super) fn note_success(&self, arrival: &Arrival, restored: &RestoreInfo) {
        let (name, turn) = (&self.sandbox.record.name, arrival.turn);
        let mut kind = "sandbox.arrived";
        if self.is_failover {
            kind = "failover.finished";
            let time_ms = arrival.restored_ms.saturating_sub(arrival.assigned_ms);
            METRICS.count_failover(Some(Duration::from_millis(time_ms)));
        }
        let here = self.host.config.choose_host_name();
        let event = self
            .describe(
                kind,
                format!("sandbox {name} runs on {here} at turn {turn}"),
            )
            .with("turn", turn)
            .with("processes", restored.processes_restored)
            .with("fetched_bytes", arrival.fetched_bytes)
            .with_optional("processes_lost", restored.processes_lost.as_ref())
            .with_optional("went_back", arrival.went_back.as_ref())
            .with_step("assigned", arrival.assigned_ms)
            .with_step("began", arrival.began_ms)
            .with_step("fetched", arrival.fetched_ms)
            .with_step("restored", arrival.restored_ms);
        self.host.events.note(event);
    }

    /// `is_last` tells that no other host is left to try.
    pub(super) fn note_failure(&self, error: &HostError, is_last: bool) {
        if self.is_failover {
            METRICS.count_failover(None);
        }
        if self.is_retry {
            return;
        }
        let (name, events) = (&self.sandbox.record.name, &self.host.events);
        let kind = match self.is_failover {
            true => "failover.failed",
            false => "sandbox.refused",
        };
        let message = format!("cannot restore sandbox {name} here");
        events.note(self.describe(kind, message).with("error", error));
        if is_last {
            let message = format!("sandbox {name} runs nowhere: no host can restore it");
            events.note(
                self.describe("sandbox.stranded", message)
                    .with("error", error),
            );
        }
    }
}
