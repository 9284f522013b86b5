//! The agents and background commands that have ended in a state. Each checkpoint's notes carry
//! them on, so that a fork refuses to repeat them, whatever becomes of its parent.

use serde::{Deserialize, Serialize};

/// Each name adds 20 bytes to every manifest.
const MAX_NAMES: usize = 64;

/// A keyed hash of a command and its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommandName(u64);

impl CommandName {
    pub fn of_digest(digest: [u8; 32]) -> Self {
        Self(u64::from_le_bytes(std::array::from_fn(|at| digest[at])))
    }
}

/// The names of the newest commands, oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndedCommands(Vec<CommandName>);

impl EndedCommands {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether older names may have been dropped.
    pub fn is_full(&self) -> bool {
        self.0.len() >= MAX_NAMES
    }

    pub fn contains(&self, name: CommandName) -> bool {
        self.0.contains(&name)
    }

    pub(crate) fn with(mut self, name: Option<CommandName>) -> Self {
        self.0.extend(name);
        self.0.drain(..self.0.len().saturating_sub(MAX_NAMES));
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_is_full_before_it_drops_its_oldest_name() {
        let names = (0..MAX_NAMES as u64).map(|number| Some(CommandName(number)));
        let full = names.fold(EndedCommands::default(), EndedCommands::with);
        assert!(full.is_full() && full.contains(CommandName(0)));
        let later = full.with(Some(CommandName(99)));
        assert!(later.is_full() && later.contains(CommandName(99)));
        assert!(!later.contains(CommandName(0)) && later.contains(CommandName(1)));
    }
}
