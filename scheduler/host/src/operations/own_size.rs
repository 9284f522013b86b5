//! Decides whether a new sandbox or a fork sees its own size. See `docs/design/123-own-size.md`.

use tidepool_proto::api::teams::TeamSettings;

use crate::backend::abilities::Ability;
use crate::error::{HostError, Result};
use crate::host::Host;
use crate::sandbox::record::{HostSizeCause, SandboxRecord};

pub(crate) fn is_own_size_default(host: &Host, team: Option<&TeamSettings>) -> bool {
    host.config.own_size || team.is_some_and(|team| team.own_size)
}

/// Completes the record of a new sandbox, which has all its limits.
///
/// Only a request is refused for the lack of a CPU limit. A default must not break the programs
/// that set none, and a fork or a resize may bring one.
pub(super) fn choose_own_size(
    record: &mut SandboxRecord,
    wanted: Option<bool>,
    is_default: bool,
) -> Result<()> {
    let has_effect = Ability::OwnSize.works_for(&record.spec);
    if wanted == Some(true) && has_effect && record.spec.cpu_millis.is_none() {
        return Err(HostError::invalid(
            "--own-size needs a limit of CPUs, which is the count that programs get; add --cpus",
        ));
    }
    record.host_size_cause = (wanted == Some(false)).then_some(HostSizeCause::Request);
    if wanted.unwrap_or(is_default && has_effect) {
        record.spec.own_size = true;
        record.spec.validate()?;
    }
    Ok(())
}

/// Notes that a fork cannot take the default: it has the mounts and the library of its parent.
pub(super) fn note_missed_default(fork: &mut SandboxRecord, is_default: bool) {
    if is_default && !fork.spec.own_size && Ability::OwnSize.works_for(&fork.spec) {
        fork.host_size_cause.get_or_insert(HostSizeCause::Parent);
    }
}
