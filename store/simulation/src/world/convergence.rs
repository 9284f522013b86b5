//! The end of a seed: all faults end, and all replicas must become equal and whole.
//!
//! [`World::run`] calls [`World::converge`] after its steps with faults.

use tidepool_proto::NodeId;

use super::World;

/// Clients continue for at least this long after the last fault.
const CLIENTS_CONTINUE_US: u64 = 6_000_000;
/// The limit of each wait: for a client's progress, for running sandboxes, for equal replicas.
const MAX_CONVERGENCE_US: u64 = 240_000_000;
const SCRUB_INTERVAL_US: u64 = 3_000_000;
const CHECK_INTERVAL_US: u64 = 200_000;

impl World {
    /// Ends all faults and checks that clients make progress and all replicas converge.
    pub(super) fn converge(&mut self) {
        self.trace(|| "all faults end".into());
        self.client_env.is_ending.set(true);
        self.end_all_faults();
        self.wait_for_client_progress();
        self.wait_for_sandboxes();
        self.clients.stop_all_but_admins();
        if self.wait_for_equal_replicas() {
            self.cluster
                .node_env
                .checker
                .borrow_mut()
                .check_acknowledged_turns();
        }
    }

    fn wait_for_client_progress(&mut self) {
        let until = self.now_us + CLIENTS_CONTINUE_US;
        let before = self.finished_operations();
        while self.now_us < until && !self.has_violation() {
            self.process_next_event();
        }
        // Elections may take most of that time. Clients then get more.
        let deadline = until + MAX_CONVERGENCE_US;
        while self.finished_operations() == before
            && self.now_us < deadline
            && !self.has_violation()
        {
            self.process_next_event();
        }
        if self.finished_operations() == before {
            self.report_violation(
                "no client finishes an operation although all faults have ended".into(),
            );
        }
    }

    /// Waits until hosts run all sandboxes that should run.
    fn wait_for_sandboxes(&mut self) {
        let deadline = self.now_us + MAX_CONVERGENCE_US;
        let mut check_at = self.now_us;
        while !self.has_violation() {
            if self.now_us >= check_at {
                check_at = self.now_us + CHECK_INTERVAL_US;
                let checker = self.cluster.node_env.checker.borrow();
                let Some(sandbox) = checker.find_stranded_sandbox(self.now_us) else {
                    return;
                };
                drop(checker);
                if self.now_us >= deadline {
                    let text = format!("sandbox {sandbox} runs nowhere, and a host would take it");
                    return self.report_violation(text);
                }
            }
            self.process_next_event();
        }
    }

    /// Returns false if a violation is found first.
    fn wait_for_equal_replicas(&mut self) -> bool {
        let deadline = self.now_us + MAX_CONVERGENCE_US;
        let mut scrub_at = self.now_us;
        let mut check_at = self.now_us;
        while !self.has_violation() {
            if self.now_us >= check_at {
                check_at = self.now_us + CHECK_INTERVAL_US;
                match self.cluster.check_converged() {
                    Ok(()) => return true,
                    Err(reason) if self.now_us >= deadline => {
                        self.report_violation(format!("the cluster does not converge: {reason}"));
                        return false;
                    }
                    Err(_) => {}
                }
            }
            if self.now_us >= scrub_at {
                scrub_at = self.now_us + SCRUB_INTERVAL_US;
                let ids: Vec<NodeId> = self.cluster.machines.keys().copied().collect();
                ids.into_iter().for_each(|id| self.scrub_node(id));
            }
            self.process_next_event();
        }
        false
    }
}
