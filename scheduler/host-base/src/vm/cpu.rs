//! Chooses the CPU of new guests under KVM for `host.rs`, by trying each model.

use tidepool_runtime::SandboxError;
use tidepool_runtime::vm::CpuModel;

use crate::config::VmCpu;

pub(super) fn read_cpu_vendor() -> String {
    let info = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let vendor = info.lines().find_map(|line| line.strip_prefix("vendor_id"));
    vendor
        .unwrap_or_default()
        .trim_start_matches(['\t', ' ', ':'])
        .to_owned()
}

/// Returns the best allowed model without a defect, or else the defect of the least one.
pub(super) async fn choose_cpu<F>(
    option: VmCpu,
    vendor: &str,
    find_defect: impl Fn(CpuModel) -> F,
) -> Result<CpuModel, String>
where
    F: Future<Output = Result<Option<String>, SandboxError>>,
{
    let demanded = match option {
        VmCpu::Auto => None,
        VmCpu::Basic => Some(CpuModel::Basic),
        VmCpu::Haswell => Some(CpuModel::Haswell),
        VmCpu::CascadeLake => Some(CpuModel::CascadeLake),
        VmCpu::Zen => Some(CpuModel::Zen),
    };
    let mut refusal = format!("the CPU's maker is {vendor}");
    for &model in CpuModel::list_for_vendor(vendor) {
        if demanded.is_some_and(|demanded| demanded != model) {
            continue;
        }
        match find_defect(model).await {
            Ok(None) => return Ok(model),
            Ok(Some(defect)) => refusal = defect,
            // A busy host must not lose the microVMs that it is about to adopt.
            Err(error) => {
                let model = demanded.unwrap_or_default();
                tracing::warn!(%error, cpu = model.name(), "cannot try KVM, offering it untried");
                return Ok(model);
            }
        }
    }
    Err(match demanded {
        Some(model) => format!("`--vm-cpu {}` does not fit: {refusal}", model.name()),
        None => refusal,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use CpuModel::{Basic, CascadeLake, Haswell, Zen};

    async fn choose(option: VmCpu, vendor: &str, fit: &[CpuModel]) -> Result<CpuModel, String> {
        let find_defect = |model: CpuModel| {
            std::future::ready(Ok((!fit.contains(&model)).then(|| "no pcid".to_owned())))
        };
        choose_cpu(option, vendor, find_defect).await
    }

    #[tokio::test]
    async fn host_takes_the_best_model_of_its_maker_that_fits() {
        let all = [Basic, Haswell, CascadeLake, Zen];
        for (vendor, count, expected) in [
            ("GenuineIntel", 4, Ok(CascadeLake)),
            ("GenuineIntel", 2, Ok(Haswell)),
            ("GenuineIntel", 0, Err("no pcid".to_owned())),
            ("AuthenticAMD", 4, Ok(Zen)),
            ("AuthenticAMD", 3, Ok(Basic)),
            ("HygonGenuine", 4, Ok(Basic)),
        ] {
            assert_eq!(choose(VmCpu::Auto, vendor, &all[..count]).await, expected);
        }
    }

    #[tokio::test]
    async fn demanded_model_is_never_replaced() {
        let on_intel = |option| choose(option, "GenuineIntel", &[Basic, Haswell]);
        assert_eq!(on_intel(VmCpu::Basic).await, Ok(Basic));
        for (option, cause) in [
            (VmCpu::CascadeLake, "no pcid"),
            (VmCpu::Zen, "GenuineIntel"),
        ] {
            let refusal = on_intel(option).await.unwrap_err();
            assert!(refusal.contains("--vm-cpu") && refusal.ends_with(cause));
        }
    }
}
