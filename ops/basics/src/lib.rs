//! Small tools that several programs need: the wall clock, and locks by name.

pub mod clock;
pub mod keyed_locks;
