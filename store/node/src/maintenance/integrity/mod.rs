//! Checks that checkpoints are *whole*: the store has every chunk that they reach. See
//! `docs/design/17-whole-checkpoints.md`.
//!
//! | file | job |
//! |---|---|
//! | `guard` | checks commits, and heads before retention; the API calls it |
//! | `audit` | finds all broken checkpoints, for scrubs and after collections |
//! | `difference` | walks the chunks that one checkpoint has beyond another |
//! | `lookup` | finds chunks and their links, on this node or at their leaders |
//! | `recent_links` | spares a walk the lookups of the one before |
//! | `slow_checks` | lets a check outlast its request |

mod audit;
mod difference;
mod guard;
mod lookup;
mod recent_links;
mod slow_checks;

pub(crate) use audit::Auditor;
pub(crate) use guard::CheckpointGuard;
