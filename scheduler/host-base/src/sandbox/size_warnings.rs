//! Tells where the programs of a sandbox see their host's size, although they should see its own.
//! Each description of the sandbox has these warnings.

use tidepool_proto::api::SandboxLimits;
use tidepool_proto::teams::strip_team;

use crate::backend::abilities::Ability;
use crate::backend::instance::Instance;
use crate::sandbox::record::{HostSizeCause, SandboxRecord};

pub(super) fn list_size_warnings(
    record: &SandboxRecord,
    limits: SandboxLimits,
    instance: Option<&dyn Instance>,
) -> Vec<String> {
    let (name, spec) = (strip_team(&record.name), &record.spec);
    let mut warnings = Vec::new();
    if !Ability::OwnSize.works_for(spec) {
        let asked = spec.own_size.then_some(Ability::OwnSize);
        warnings.extend(asked.and_then(|own| own.find_warning(name, spec)));
    } else if spec.own_size {
        if limits.cpu_millis.is_none() {
            warnings.push(format!(
                "programs in {name} count the host's CPUs despite --own-size, since it has no \
                 limit of CPUs; set --cpus"
            ));
        }
        if spec.nested_namespaces {
            warnings.push(format!(
                "/proc in {name} shows the host's CPUs and memory despite --own-size, since \
                 --nested-namespaces allows no mount there"
            ));
        }
        if let Some(why) = instance.and_then(Instance::explain_size_gap) {
            warnings.push(format!(
                "most programs in {name} count the host's CPUs despite --own-size: {why}"
            ));
        }
    } else if record.host_size_cause == Some(HostSizeCause::Parent) {
        warnings.push(format!(
            "{name} sees its host's size despite the default --own-size, since it comes from a \
             sandbox or template without that option; create or build that one again"
        ));
    }
    warnings
}
