//! The report of a refounding, for people.

use std::fmt::{Display, Formatter, Result};
use std::time::{Duration, UNIX_EPOCH};

use tidepool_proto::{GroupId, TurnNo};
use tidepool_store_refounding::{Report, SandboxLoss};

use super::RefoundOutcome;

impl Display for RefoundOutcome {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        let report = &self.report;
        writeln!(f, "founder: node {}", report.founder)?;
        for node in &report.removed_nodes {
            writeln!(f, "removed for good: node {} at {}", node.id, node.addr)?;
        }
        for host in &report.removed_hosts {
            writeln!(f, "removed for good: host {host}")?;
        }
        writeln!(
            f,
            "\nChanges that reached only the lost nodes are unknown, and lost."
        )?;
        write_sources(f, report)?;
        let (sandboxes, images) = (report.whole_sandboxes, report.whole_images);
        writeln!(f, "\nwhole: sandboxes {sandboxes}, images {images}")?;
        write_losses(f, report)?;
        writeln!(f, "\nRunning sandboxes go on from their last kept turn.")?;
        writeln!(
            f,
            "All certificates and tokens of the old cluster are void.\n"
        )?;
        if self.done {
            return write!(
                f,
                "The cluster is founded anew. Start this node, then let others join."
            );
        }
        for node in &self.responding_nodes {
            writeln!(
                f,
                "Node {node} still runs. Start this node again instead, or stop that one and \
                 name a copy of its directory with --also."
            )?;
        }
        write!(
            f,
            "Nothing was changed. To go on, add: --confirm {}",
            self.code
        )
    }
}

fn write_sources(f: &mut Formatter<'_>, report: &Report) -> Result {
    for source in &report.groups {
        let group = match source.group {
            GroupId::META => "names, images and hosts".to_owned(),
            shard => format!("sandboxes of shard {shard}"),
        };
        let Some(node) = source.node else {
            writeln!(f, "  {group}: on no survivor")?;
            continue;
        };
        write!(f, "  {group}: from node {node}")?;
        if let Some(ms) = source.last_change_ms {
            let time = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(ms));
            write!(f, ", last change at {time}")?;
        }
        writeln!(f)?;
    }
    Ok(())
}

fn write_losses(f: &mut Formatter<'_>, report: &Report) -> Result {
    if !report.has_losses() {
        return writeln!(f, "lost: nothing that the survivors know of");
    }
    for sandbox in &report.lost_sandboxes {
        let reason = match sandbox.reason {
            SandboxLoss::NoRecord => "only its name survived",
            SandboxLoss::NoWholeCheckpoint => "none of its checkpoints is whole",
            SandboxLoss::Superseded => "it had been removed, since a newer one has its name",
        };
        writeln!(f, "lost: sandbox {}; {reason}", sandbox.name)?;
    }
    for repair in &report.repaired_sandboxes {
        let (name, kept, known) = (&repair.name, repair.kept_turn, repair.known_turn);
        if kept < known {
            let first = kept.next();
            writeln!(
                f,
                "lost: turns {first} to {known} of {name}; it goes on from turn {kept}"
            )?;
        }
        if !repair.lost_checkpoints.is_empty() {
            let turns = join(&repair.lost_checkpoints);
            writeln!(f, "lost: the checkpoints of {name} at turns {turns}")?;
        }
        if !repair.lost_results.is_empty() {
            let turns = join(&repair.lost_results);
            writeln!(
                f,
                "lost: the results of {name} at turns {turns}; a retry runs them again"
            )?;
        }
    }
    let mut images = report.lost_images.iter();
    images.try_for_each(|name| writeln!(f, "lost: image {name}"))
}

fn join(turns: &[TurnNo]) -> String {
    let turns: Vec<String> = turns.iter().map(ToString::to_string).collect();
    turns.join(", ")
}
