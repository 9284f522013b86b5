//! Small tools that several programs need: the wall clock, locks by name, and the start of tasks.

pub mod clock;
pub mod keyed_locks;
pub mod tasks;
