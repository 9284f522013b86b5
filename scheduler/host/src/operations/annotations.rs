//! Annotations: texts that clients keep with sandboxes. Every host reads them from the store. The
//! E2B gateway keeps its records in them, through the API.

use tidepool_proto::api::Annotation;
use tidepool_proto::api::space::UsageKind;
use tidepool_proto::{ErrorKind, TurnNo};
use tidepool_store_client::SandboxRecord as StoredSandbox;

use crate::error::{HostError, Result};
use crate::host::Host;
use crate::host::sandbox_ref::SandboxRef;
use crate::operations::uses::note_use;
use crate::sandbox::record::{SandboxRecord, check_annotation};

/// Lists the non-empty annotations of the sandboxes whose creation is complete, as `select` returns
/// them. It reads the store page by page, and keeps nothing else.
pub(crate) async fn list_annotations(
    host: &Host,
    select: impl Fn(Annotation) -> Option<Annotation>,
) -> Result<Vec<Annotation>> {
    let (mut all, mut after) = (Vec::new(), None);
    loop {
        let page = host.store.client.sandboxes_after(after).await?;
        let Some(last) = page.last() else {
            return Ok(all);
        };
        after = Some(last.id);
        for stored in &page {
            let record = SandboxRecord::open(&host.store, stored)?;
            let record =
                record.filter(|r| stored.last_turn > TurnNo(0) && !r.annotation.is_empty());
            all.extend(record.and_then(|record| select(build_annotation(stored, record))));
        }
    }
}

/// The gateway reads the annotation of a snapshot or a template at each use, so this notes a use.
pub(crate) async fn read_annotation(host: &Host, which: &SandboxRef) -> Result<Annotation> {
    let (stored, record) = load_record(host, which).await?;
    if UsageKind::of_gateway_name(&stored.name).is_some() {
        note_use(host, stored.id).await?;
    }
    Ok(build_annotation(&stored, record))
}

pub(crate) async fn replace_annotation(
    host: &Host,
    which: &SandboxRef,
    new: Annotation,
) -> Result<()> {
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
    which: &SandboxRef,
) -> Result<(StoredSandbox, SandboxRecord)> {
    let client = &host.store.client;
    let mut stored = match host.sandboxes.guess(which) {
        Ok(known) => client.sandbox(known.id).await?,
        Err(_) => None,
    };
    if stored.is_none() {
        // Another sandbox may have the name by now.
        let found = host.sandboxes.look_up(which).await?;
        stored = client.sandbox(found.id).await?;
    }
    let absent = || which.describe_absence();
    let stored = stored.ok_or_else(absent)?;
    which.bind(stored.id);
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
