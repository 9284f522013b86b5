//! Annotations: texts that clients keep with sandboxes. Every host reads them from the store. The
//! E2B gateway keeps its records in them, through the API.

use tidepool_proto::api::Annotation;
use tidepool_proto::teams::is_visible;
use tidepool_proto::{ErrorKind, TurnNo};
use tidepool_store_client::SandboxRecord as StoredSandbox;

use crate::error::{HostError, Result};
use crate::host::Host;
use crate::sandbox::record::{SandboxRecord, check_annotation};

/// Lists the non-empty annotations of all sandboxes whose creation is complete.
pub(crate) async fn list_annotations(host: &Host, team: Option<&str>) -> Result<Vec<Annotation>> {
    let mut all = Vec::new();
    for stored in host.store.client.sandboxes().await? {
        let record = SandboxRecord::open(&host.store, &stored)?;
        let complete = record.filter(|_| stored.last_turn > TurnNo(0));
        all.extend(complete.map(|record| build_annotation(&stored, record)));
    }
    all.retain(|found| !found.text.is_empty() && is_visible(team, &found.sandbox));
    Ok(all)
}

pub(crate) async fn read_annotation(host: &Host, which: &str) -> Result<Annotation> {
    let (stored, record) = load_record(host, which).await?;
    Ok(build_annotation(&stored, record))
}

pub(crate) async fn replace_annotation(host: &Host, which: &str, new: Annotation) -> Result<()> {
    check_annotation(&new.text)?;
    let (mut stored, mut record) = load_record(host, which).await?;
    // `new.version` is the version that the client read. The swap fails if it is outdated.
    (stored.meta_version, record.annotation) = (new.version, new.text);
    let meta = record.seal(&host.store);
    match host.store.client.swap_sandbox_meta(&stored, meta).await {
        Err(e) if e.kind() == ErrorKind::Fenced => Err(HostError::conflict(format!(
            "{which} was restored meanwhile; try again"
        ))),
        swapped => Ok(swapped?),
    }
}

/// Reads the present record of a sandbox, wherever that runs.
pub(super) async fn load_record(
    host: &Host,
    which: &str,
) -> Result<(StoredSandbox, SandboxRecord)> {
    let client = &host.store.client;
    let mut stored = client
        .sandbox(host.sandboxes.find_or_learn(which).await?.id)
        .await?;
    if stored.is_none() {
        // Another sandbox may have its name by now.
        stored = client
            .sandbox(host.sandboxes.look_up(which).await?.id)
            .await?;
    }
    let absent = || HostError::not_found(format!("there is no sandbox {which:?}"));
    let stored = stored.ok_or_else(absent)?;
    let record = SandboxRecord::open(&host.store, &stored)?;
    Ok((stored, record.ok_or_else(absent)?))
}

fn build_annotation(stored: &StoredSandbox, record: SandboxRecord) -> Annotation {
    Annotation {
        sandbox: record.name,
        text: record.annotation,
        version: stored.meta_version,
    }
}
