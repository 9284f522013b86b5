//! The CPUs that a guest can have. A guest keeps the CPU with which it has booted, so the features
//! of a released model never change. See `docs/design/104-cpus-and-stored-machines.md`.

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CpuModel {
    /// The only model that can be emulated, and the model of all machines of version 1.
    #[default]
    Basic,
    Haswell,
    /// Tells the guest's kernel that it needs no defence against Meltdown and MDS.
    CascadeLake,
    Zen,
}

impl CpuModel {
    /// Lists the models for a `vendor_id` of `/proc/cpuinfo`, the best first.
    pub fn list_for_vendor(vendor: &str) -> &'static [Self] {
        match vendor {
            "GenuineIntel" => &[Self::CascadeLake, Self::Haswell, Self::Basic],
            "AuthenticAMD" => &[Self::Zen, Self::Basic],
            _ => &[Self::Basic],
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Basic => "basic",
            Self::Haswell => "haswell",
            Self::CascadeLake => "cascade-lake",
            Self::Zen => "zen",
        }
    }

    /// Builds the value of `-cpu`. Without `enforce`, QEMU would drop features that a host lacks.
    pub(super) fn build_argument(self) -> String {
        const WITHOUT_INTELS: &str = "erms=off,pcid=off,invpcid=off,spec-ctrl=off";
        const INTELS_CONTROLS: &str = "stibp=on,ssbd=on,md-clear=on";
        let changes = match self {
            Self::Basic => format!("{WITHOUT_INTELS},tsc-deadline=off,x2apic=off"),
            Self::Haswell => INTELS_CONTROLS.to_owned(),
            Self::CascadeLake => {
                format!("{INTELS_CONTROLS},arch-capabilities=on,rdctl-no=on,mds-no=on")
            }
            Self::Zen => format!("{WITHOUT_INTELS},ibpb=on,virt-ssbd=on"),
        };
        format!("Haswell-v4,{changes},enforce=on")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_names_keep_their_features() {
        let released = "
            basic erms=off,pcid=off,invpcid=off,spec-ctrl=off,tsc-deadline=off,x2apic=off
            haswell stibp=on,ssbd=on,md-clear=on
            cascade-lake stibp=on,ssbd=on,md-clear=on,arch-capabilities=on,rdctl-no=on,mds-no=on
            zen erms=off,pcid=off,invpcid=off,spec-ctrl=off,ibpb=on,virt-ssbd=on";
        for line in released.trim().lines() {
            let (name, changes) = line.trim().split_once(' ').unwrap();
            let model: CpuModel = serde_json::from_value(name.into()).unwrap();
            assert_eq!(model.name(), name);
            let expected = format!("Haswell-v4,{changes},enforce=on");
            assert_eq!(model.build_argument(), expected);
        }
    }
}
