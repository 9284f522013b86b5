//! Small tools that several programs need: the wall clock, locks by name, the start of tasks, and
//! the shortening of texts.

pub mod clock;
pub mod keyed_locks;
pub mod tasks;
pub mod text;
