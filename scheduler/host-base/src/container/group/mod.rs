//! The parts that only a group has: see `docs/design/92-groups.md`.

mod blocked_mounts;
pub(super) mod images;
pub(super) mod members;
