//! Founds a cluster anew on the directory of a stopped node. `tidepool-store refound` calls this.
//!
//! The crate `store/refounding` decides. This module checks that the old cluster is silent, writes,
//! and gives the cluster a new authority. See `docs/design/27-refounding.md`.

mod directory;
mod text;

use std::path::PathBuf;
use std::time::Duration;

use serde::Serialize;
use tidepool_proto::NodeId;
use tidepool_store_client::{Client, ClientConfig, ClientIdentity};
use tidepool_store_refounding::{Member, Refounding, Report, Survivor};
use tidepool_store_state_machine::ReadError;
use tokio::task::JoinSet;

use crate::error::StoreError;
use crate::membership::caller::Role;
use crate::membership::cluster;
use crate::membership::identity::REFOUNDING_MARKER;
use crate::membership::pki::Pki;
use crate::storage::files;
use directory::Directory;

const PROBE_TIME: Duration = Duration::from_secs(3);
const COPY_BYTES: usize = 32 << 20;

/// The survivors of a cluster.
#[derive(Debug, Clone, Default)]
pub struct RefoundOrder {
    /// The data directory of the founder.
    pub data: PathBuf,
    /// The directories of further survivors.
    pub also: Vec<PathBuf>,
    /// The code of a dry run. Without it, nothing changes.
    pub confirm: Option<String>,
}

/// The result of a refounding or of its dry run. `Display` gives the text for people.
#[derive(Debug, Clone, Serialize)]
pub struct RefoundOutcome {
    /// The cluster is founded anew.
    pub done: bool,
    /// Confirms exactly these losses.
    pub code: String,
    /// Nodes of the old cluster that still run.
    pub responding_nodes: Vec<NodeId>,
    #[serde(flatten)]
    pub report: Report,
}

/// Plans a refounding, and carries it out if the order confirms the plan. Blocks, and must not be
/// called by a task.
pub fn refound(order: &RefoundOrder) -> Result<RefoundOutcome, StoreError> {
    let paths = std::iter::once(&order.data).chain(&order.also);
    let directories: Result<Vec<_>, _> = paths.map(|path| Directory::open(path)).collect();
    let directories = directories?;
    let founder = &directories[0];
    // An interrupted refounding has passed these checks, and may have half a new authority.
    let is_resumed = order.data.join(REFOUNDING_MARKER).exists();
    let identity = (!is_resumed).then(|| check_one_cluster(&directories));
    let identity = identity.transpose()?;
    let survivors: Vec<&dyn Survivor> = directories.iter().map(|d| d as &dyn Survivor).collect();
    let plan = Refounding::plan(&survivors).map_err(|e| StoreError::Damaged(e.0))?;
    let report = plan.report().clone();
    let mut outcome = RefoundOutcome {
        done: false,
        code: derive_code(&report),
        responding_nodes: match identity {
            Some(identity) => find_responding(&report.removed_nodes, &identity)?,
            None => Vec::new(),
        },
        report,
    };
    if let Some(code) = &order.confirm {
        check_confirmed(&outcome, code)?;
        prepare(&plan, &directories).map_err(|e| StoreError::Stopped(e.0))?;
        switch_over(&plan, founder)?;
        outcome.done = true;
    }
    Ok(outcome)
}

/// Checks that all directories have one authority. Returns an operator's certificate of it.
fn check_one_cluster(directories: &[Directory]) -> Result<ClientIdentity, StoreError> {
    let read = |directory: &Directory| Pki::read(&directory.path, directory.identity.node);
    let pki = read(&directories[0])?;
    for other in &directories[1..] {
        if read(other)?.authority().0 != pki.authority().0 {
            return Err(StoreError::Config(format!(
                "{} belongs to another cluster, or to this one before an earlier refounding",
                other.path.display()
            )));
        }
    }
    pki.issue(Role::Operator, Duration::from_secs(24 * 3600))
}

/// Hashes the losses. The times are left out: a start of the daemon in between may change them.
fn derive_code(report: &Report) -> String {
    let mut losses = report.clone();
    losses
        .groups
        .iter_mut()
        .for_each(|g| g.last_change_ms = None);
    blake3::hash(format!("{losses:?}").as_bytes()).to_hex()[..8].to_owned()
}

fn find_responding(
    members: &[Member],
    identity: &ClientIdentity,
) -> Result<Vec<NodeId>, StoreError> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let runtime = runtime.map_err(|e| StoreError::io("runtime", e))?;
    let mut responding: Vec<NodeId> = runtime.block_on(async {
        let mut probes = JoinSet::new();
        for member in members {
            probes.spawn(probe(member.clone(), identity.clone()));
        }
        probes.join_all().await.into_iter().flatten().collect()
    });
    responding.sort_unstable();
    responding.dedup();
    Ok(responding)
}

/// Returns the node of the old cluster that responds at a member's address, if one does.
async fn probe(member: Member, identity: ClientIdentity) -> Option<NodeId> {
    let config = ClientConfig {
        deadline: PROBE_TIME,
        ..ClientConfig::new(vec![member.addr.parse().ok()?], identity)
    };
    let client = Client::new(config).ok()?;
    let topology = tokio::time::timeout(PROBE_TIME, client.topology()).await;
    Some(NodeId(topology.ok()?.ok()?.node))
}

fn check_confirmed(outcome: &RefoundOutcome, code: &str) -> Result<(), StoreError> {
    if let Some(node) = outcome.responding_nodes.first() {
        return Err(StoreError::Config(format!(
            "node {node} still runs, so nothing was changed; if the cluster has no majority with \
             it, stop it and name a copy of its directory with --also"
        )));
    }
    if code != outcome.code {
        return Err(StoreError::Config(format!(
            "{code:?} does not confirm the present losses, so nothing was changed; run the \
             command without --confirm to see them"
        )));
    }
    Ok(())
}

/// Brings bodies and rows to the founder's disk, beside its replicas.
fn prepare(plan: &Refounding<'_>, directories: &[Directory]) -> Result<(), ReadError> {
    let founder = &directories[0];
    let (mut bodies, mut bytes) = (Vec::new(), 0);
    for (name, position) in plan.list_foreign_bodies() {
        let body = directories[position].read_body(&name)?;
        let body = body.ok_or_else(|| ReadError(format!("chunk {name} has become unreadable")))?;
        bytes += body.len();
        bodies.push((name, body));
        if bytes >= COPY_BYTES {
            founder.store_bodies(&std::mem::take(&mut bodies))?;
            bytes = 0;
        }
    }
    if !bodies.is_empty() {
        founder.store_bodies(&bodies)?;
    }
    plan.stage_rows(&mut |batch| founder.write(&batch))
}

/// Replaces the founder's replicas and its authority. The marker keeps it from starting in between.
fn switch_over(plan: &Refounding<'_>, founder: &Directory) -> Result<(), StoreError> {
    let marker = founder.path.join(REFOUNDING_MARKER);
    files::write_atomic(&marker, b"", 0o600)?;
    let written = founder.write(&plan.build_last_batch());
    written.map_err(|e| StoreError::Stopped(e.0))?;
    cluster::save_seeds(&founder.path, &[])?;
    Pki::replace_authority(&founder.path, founder.identity.node)?;
    std::fs::remove_file(&marker).map_err(|e| StoreError::io(&marker, e))?;
    let synced = std::fs::File::open(&founder.path).and_then(|dir| dir.sync_all());
    synced.map_err(|e| StoreError::io(&founder.path, e))
}
