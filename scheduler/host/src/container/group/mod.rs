//! The parts that only a group has: see `docs/design/92-groups.md`.

pub(super) mod images;
pub(super) mod members;
