//! Background work on stored data: garbage collection, scrubbing, cleaning up, and free space.

pub(crate) mod departed_groups;
pub(crate) mod expired_sessions;
pub(crate) mod free_space;
pub mod gc;
pub(crate) mod integrity;
pub(crate) mod scrub;
pub(crate) mod splits;
pub(crate) mod upkeep;
