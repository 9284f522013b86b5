//! Groups: one instance with a container for each service. See `docs/design/92-groups.md`.
//!
//! Each member is started, observed and dumped by the code for single containers. These files add
//! what the members have in common.
//!
//! | files | responsibility |
//! |---|---|
//! | [`start`], [`members`], [`volumes`] | from images or a checkpoint to containers |
//! | [`instance`] | requests to the running group |
//! | [`capturer`], [`frozen`] | its turns |
//! | [`images`] | the process images of all members, as one tree |

mod capturer;
mod frozen;
pub(super) mod images;
mod instance;
mod members;
pub(super) mod start;
mod volumes;
