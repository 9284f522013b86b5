//! Chooses between a container and a microVM, for creations and forks.

use tidepool_proto::api::Isolation;
use tidepool_proto::api::teams::TeamSettings;
use tidepool_proto::{ErrorKind, needs};

use crate::error::{HostError, Result};
use crate::host::Host;
use crate::sandbox::record::SandboxRecord;

/// A guest's kernel uses all memory that it has, so it gets less than a container may use.
const VM_MEMORY_BYTES: u64 = 1 << 30;

pub(crate) fn choose_isolation(
    host: &Host,
    wanted: Option<Isolation>,
    team: Option<&TeamSettings>,
) -> Result<Isolation> {
    match (wanted, team.and_then(|team| team.isolation)) {
        (Some(wanted), Some(demanded)) if wanted != demanded => Err(HostError::new(
            ErrorKind::Denied,
            format!(
                "the sandboxes of this team need `--isolation {}`",
                demanded.name()
            ),
        )),
        (wanted, demanded) => Ok(wanted.or(demanded).unwrap_or(host.config.isolation)),
    }
}

/// Returns the memory of a sandbox that asks for none, if that is not the host's usual limit.
pub(super) fn choose_memory(host: &Host, isolation: Isolation) -> Option<u64> {
    let is_own = isolation == Isolation::Vm && host.config.limits.sandbox_memory.is_none();
    is_own.then(|| VM_MEMORY_BYTES.min(host.limits.memory_bytes))
}

/// Keeps a new sandbox on hosts that isolate it as this one does.
pub(super) fn add_need(host: &Host, record: &mut SandboxRecord) -> Result<()> {
    let feature = host.backends.choose(&record.spec)?.feature();
    record.needs.retain(|need| !needs::is_of_vms(need));
    record.needs.extend(feature.map(String::from));
    Ok(())
}
