//! Decides whether a rollback has undone a turn. The host asks before it replays a key.

use std::collections::HashSet;

use tidepool_proto::CheckpointId;

/// Follows a sandbox's history from one turn on.
#[derive(Debug)]
pub struct TurnFate {
    /// The checkpoint of a turn that has made none. That checkpoint is the state before the turn.
    before: Option<CheckpointId>,
    /// The checkpoints of the states that have followed from the turn.
    after: HashSet<CheckpointId>,
    is_undone: bool,
}

impl TurnFate {
    /// Begins at a turn that names `checkpoint`. `is_own` says that the turn has made it.
    pub fn new(checkpoint: CheckpointId, is_own: bool) -> Self {
        Self {
            before: (!is_own).then_some(checkpoint),
            after: HashSet::from_iter(is_own.then_some(checkpoint)),
            is_undone: false,
        }
    }

    /// Takes the next turn, which names `checkpoint`.
    pub fn follow(&mut self, checkpoint: CheckpointId, is_rollback: bool) {
        if is_rollback {
            self.is_undone = !self.after.contains(&checkpoint);
        } else if !self.is_undone && self.before != Some(checkpoint) {
            self.after.insert(checkpoint);
        }
    }

    /// Returns whether the present state has not followed from the turn.
    pub fn is_undone(&self) -> bool {
        self.is_undone
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A negative number is a rollback to that checkpoint.
    fn is_undone(is_own: bool, later: &[i8]) -> bool {
        let mut fate = TurnFate::new(CheckpointId([2; 32]), is_own);
        for step in later {
            fate.follow(CheckpointId([step.unsigned_abs(); 32]), *step < 0);
        }
        fate.is_undone()
    }

    #[test]
    fn turn_is_undone_while_the_state_has_not_followed_from_it() {
        assert!(!is_undone(true, &[]));
        assert!(!is_undone(true, &[3, 4, -3]));
        assert!(!is_undone(true, &[3, -2]));
        assert!(is_undone(true, &[3, -1]));
        assert!(is_undone(true, &[-1, 3, 4, -3]));
        assert!(
            !is_undone(true, &[3, -1, 4, -3]),
            "a second rollback returns"
        );
    }

    #[test]
    fn rollback_to_the_checkpoint_that_a_clean_turn_has_read_undoes_that_turn() {
        assert!(!is_undone(false, &[2, 3]));
        assert!(is_undone(false, &[2, -2]));
        assert!(!is_undone(false, &[2, 3, 4, -3]));
    }
}
