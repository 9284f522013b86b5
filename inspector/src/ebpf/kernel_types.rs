//! The running kernel's type information (BTF). `loader` asks it whether the kernel has the targets
//! of an object's hooks, so that it verifies no program that could never be attached.

use std::fs;
use std::path::Path;

use aya::Btf;
use aya_obj::btf::BtfKind;

use super::programs::{ProbeObject, TargetKind};
use crate::error::InspectorError;

/// The types, functions and tracepoints of the running kernel.
pub(crate) struct KernelTypes {
    btf: Btf,
}

impl KernelTypes {
    pub(crate) fn read() -> Result<Self, InspectorError> {
        let btf = Btf::from_sys_fs().map_err(|e| {
            InspectorError::unsupported(
                "the kernel has no type information in /sys/kernel/btf/vmlinux \
                 (CONFIG_DEBUG_INFO_BTF)",
                e,
            )
        })?;
        Ok(Self { btf })
    }

    pub(crate) fn btf(&self) -> &Btf {
        &self.btf
    }

    /// Says why the object does not suit this kernel. None if it is worth loading.
    pub(crate) fn find_misfit(&self, object: &ProbeObject) -> Option<String> {
        let mut targets = object.file_hooks.iter().map(|hook| hook.target);
        if let Some(missing) = targets.find(|name| !self.has_target(object.target_kind, name)) {
            let (kind, needs) = (object.target_kind.noun(), object.needs);
            return Some(format!("the kernel has no {kind} {missing} ({needs})"));
        }
        let uncovered = object.obsolete_with.filter(|f| self.has_function(f))?;
        Some(format!("no hook covers the kernel's function {uncovered}"))
    }

    fn has_target(&self, kind: TargetKind, name: &str) -> bool {
        match kind {
            TargetKind::Function => self.has_function(name),
            TargetKind::TypedTracepoint => self.has_tracepoint(name),
            TargetKind::RawTracepoint => {
                self.has_tracepoint(name) || ext4_module_may_have_tracepoint(name)
            }
        }
    }

    /// The BTF id of a function.
    pub(crate) fn find_function(&self, name: &str) -> Option<u32> {
        self.btf.id_by_type_name_kind(name, BtfKind::Func).ok()
    }

    fn has_function(&self, name: &str) -> bool {
        self.find_function(name).is_some()
    }

    fn has_tracepoint(&self, name: &str) -> bool {
        let typedef = format!("btf_trace_{name}");
        let found = self.btf.id_by_type_name_kind(&typedef, BtfKind::Typedef);
        found.is_ok()
    }
}

/// Searches the names in the module's type information, which aya cannot parse.
fn ext4_module_may_have_tracepoint(name: &str) -> bool {
    let typedef = format!("btf_trace_{name}");
    match fs::read("/sys/kernel/btf/ext4") {
        Ok(types) => types.split(|b| *b == 0).any(|s| s == typedef.as_bytes()),
        // For a loaded module without type information, only an attempt can tell.
        Err(_) => Path::new("/sys/module/ext4/initstate").exists(),
    }
}

#[cfg(test)]
mod tests {
    use aya_obj::btf::{BtfType, Func, FuncLinkage};

    use super::*;
    use crate::ebpf::probe_set::ProbeSet;
    use crate::ebpf::programs::objects_of;

    /// A kernel with the functions of this object's hooks, and with these further ones.
    fn kernel_with(object: &ProbeObject, further: &[&'static str]) -> KernelTypes {
        let mut btf = Btf::new();
        let targets = object.file_hooks.iter().map(|hook| hook.target);
        for name in targets.chain(further.iter().copied()) {
            let name = btf.add_string(name);
            btf.add_type(BtfType::Func(Func::new(name, 0, FuncLinkage::Static)));
        }
        KernelTypes { btf }
    }

    #[test]
    fn kernel_without_acl_functions_suits_only_the_older_trampoline_form() {
        let forms = objects_of(ProbeSet::Trampoline);
        let kernel = kernel_with(forms[1], &[]);
        let misfit = kernel.find_misfit(forms[0]).unwrap();
        assert!(misfit.contains("no function security_inode_set_acl"));
        assert_eq!(kernel.find_misfit(forms[1]), None);
    }

    #[test]
    fn kernel_with_acl_calls_but_without_their_hooks_suits_no_trampoline_form() {
        let forms = objects_of(ProbeSet::Trampoline);
        let kernel = kernel_with(forms[1], &["vfs_set_acl"]);
        assert!(forms.iter().all(|form| kernel.find_misfit(form).is_some()));
    }

    #[test]
    fn function_with_the_name_of_a_tracepoint_is_no_tracepoint() {
        let ctime = objects_of(ProbeSet::Ctime)[0];
        assert_eq!(
            kernel_with(ctime, &[]).find_misfit(ctime).unwrap(),
            "the kernel has no tracepoint ctime_ns_xchg (it needs Linux 6.13 or newer)"
        );
    }
}
