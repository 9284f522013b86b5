//! The real side: machines, their faults, and a user's way to them. It knows nothing of the model.

pub(crate) mod client;
pub(crate) mod e2b;
pub(crate) mod faults;
mod full_disk;
pub(crate) mod image;
pub(crate) mod machine;
pub(crate) mod machines;
pub(crate) mod mounts;
pub(crate) mod payments;
pub(crate) mod ticks;
