//! The ways to observe sandboxes, with and without eBPF.

use std::fmt;
use std::str::FromStr;

/// A group of eBPF programs that observes sandboxes, or [`Self::Walk`], the fallback without eBPF.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ProbeSet {
    /// eBPF on updates of inode change times. Reports dirty inodes, on ext4 only. Needs Linux 6.13
    /// or newer.
    Ctime,
    /// eBPF on ext4 tracepoints. Reports dirty inodes, on ext4 only. Needs Linux 6.2 or newer.
    Ext4,
    /// eBPF on VFS and security functions. Reports dirty inodes on any file system. Needs Linux 6.1
    /// or newer, with eBPF trampolines allowed.
    Trampoline,
    /// eBPF on system calls. Reports only whether files may have changed, not which. Needs Linux
    /// 6.5 or newer, or a recent 6.1, on x86-64.
    Syscalls,
    /// No eBPF. Every reading reports that any file may have changed. Tasks are read from `/proc`.
    Walk,
}

impl ProbeSet {
    /// All probe sets, best first. [`Inspector::load`](crate::Inspector::load) uses the first that
    /// works.
    pub const ALL: [Self; 5] = [
        Self::Ctime,
        Self::Ext4,
        Self::Trampoline,
        Self::Syscalls,
        Self::Walk,
    ];

    /// The name on the command line and in logs.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Ctime => "ctime",
            Self::Ext4 => "ext4",
            Self::Trampoline => "trampoline",
            Self::Syscalls => "syscalls",
            Self::Walk => "walk",
        }
    }
}

impl fmt::Display for ProbeSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for ProbeSet {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|set| set.name() == text);
        found.ok_or_else(|| {
            let names = Self::ALL.map(Self::name).join(", ");
            format!("unknown probe set {text:?}: use one of {names}")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probe_set_name_parses_back_to_the_same_set() {
        for set in ProbeSet::ALL {
            assert_eq!(set.name().parse(), Ok(set));
        }
    }

    #[test]
    fn unknown_probe_set_name_is_refused() {
        assert!("fanotify".parse::<ProbeSet>().is_err());
    }
}
