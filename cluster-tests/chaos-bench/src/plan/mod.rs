//! The pure part: what a seed does, which state is right after it, and how a failure is shortened.

pub(crate) mod generate;
pub(crate) mod model;
pub(crate) mod script;
pub(crate) mod shrink;
