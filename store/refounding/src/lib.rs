//! Plans a new cluster of one node from the disks that survived the loss of a majority.
//!
//! Pure. `tidepool-store refound` and the simulation give it their disks as [`Survivor`]s, show or
//! check the [`Report`], and write what [`Refounding`] lists. `docs/design/27-refounding.md` has
//! the reasons.
//!
//! Layers, from top to bottom:
//! - `refounding`: the steps, and the writes that carry them out
//! - `meta`, `sandboxes`: bring the records of the groups into agreement
//! - `chunks`: finds the chunks that are whole, with all that they link to
//! - `group`: the newest surviving state of one group
//! - `survivor`, `report`: the input and the output

mod chunks;
mod group;
mod meta;
mod refounding;
mod report;
mod sandboxes;
mod survivor;

pub use refounding::Refounding;
pub use report::{GroupSource, LostSandbox, Member, Report, SandboxLoss, SandboxRepair};
pub use survivor::{RowVisitor, Survivor};
