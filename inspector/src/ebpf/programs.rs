//! The compiled eBPF objects that are embedded in this library, and the targets of their file
//! hooks. `loader` chooses among them.

use aya::include_bytes_aligned;

use super::probe_set::ProbeSet;

/// A program and the tracepoint or kernel function that it is attached to.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Hook {
    pub(crate) program: &'static str,
    pub(crate) target: &'static str,
}

impl Hook {
    pub(crate) const fn new(program: &'static str, target: &'static str) -> Self {
        Self { program, target }
    }
}

/// The kind of the targets of an object's file hooks.
#[derive(Clone, Copy, Debug)]
pub(crate) enum TargetKind {
    /// A tracepoint that is built into the kernel.
    TypedTracepoint,
    /// A tracepoint of the kernel or of the ext4 module.
    RawTracepoint,
    Function,
}

impl TargetKind {
    pub(crate) fn noun(self) -> &'static str {
        match self {
            Self::TypedTracepoint | Self::RawTracepoint => "tracepoint",
            Self::Function => "function",
        }
    }
}

/// One compilation of `bpf/effects.bpf.c`, and the file hooks of it that are used.
pub(crate) struct ProbeObject {
    pub(crate) bytes: &'static [u8],
    pub(crate) file_hooks: &'static [Hook],
    pub(crate) target_kind: TargetKind,
    /// A kernel with this function can change files in a way that these hooks miss.
    pub(crate) obsolete_with: Option<&'static str>,
    /// The kernel that has all of these hooks, for error messages.
    pub(crate) needs: &'static str,
}

static CTIME: ProbeObject = ProbeObject {
    bytes: include_bytes_aligned!(concat!(env!("OUT_DIR"), "/CTIME.o")),
    file_hooks: &[
        Hook::new("tp_stamped", "ctime_ns_xchg"),
        Hook::new("tp_page_dirty", "writeback_dirty_folio"),
    ],
    target_kind: TargetKind::TypedTracepoint,
    obsolete_with: None,
    needs: "it needs Linux 6.13 or newer",
};

static EXT4: ProbeObject = ProbeObject {
    bytes: include_bytes_aligned!(concat!(env!("OUT_DIR"), "/EXT4.o")),
    file_hooks: &EXT4_HOOKS,
    target_kind: TargetKind::TypedTracepoint,
    obsolete_with: None,
    needs: "it needs Linux 6.5 or newer with ext4 built in",
};

static EXT4_RAW: ProbeObject = ProbeObject {
    bytes: include_bytes_aligned!(concat!(env!("OUT_DIR"), "/EXT4_RAW.o")),
    file_hooks: &EXT4_HOOKS,
    target_kind: TargetKind::RawTracepoint,
    obsolete_with: None,
    needs: "it needs Linux 6.2 or newer with ext4 loaded",
};

const EXT4_HOOKS: [Hook; 3] = [
    Hook::new("tp_inode_dirty", "writeback_mark_inode_dirty"),
    Hook::new("tp_ext4_dirty", "ext4_mark_inode_dirty"),
    Hook::new("tp_ext4_journal", "ext4_journal_start_inode"),
];

static TRAMPOLINE: ProbeObject = ProbeObject {
    bytes: TRAMPOLINE_BYTES,
    file_hooks: &TRAMPOLINE_HOOKS,
    target_kind: TargetKind::Function,
    obsolete_with: None,
    needs: TRAMPOLINE_NEEDS,
};

/// Linux 6.1 has no functions for ACLs: it sets them as extended attributes.
static TRAMPOLINE_WITHOUT_ACLS: ProbeObject = ProbeObject {
    bytes: TRAMPOLINE_BYTES,
    file_hooks: TRAMPOLINE_HOOKS.split_at(ACL_HOOKS).1,
    target_kind: TargetKind::Function,
    obsolete_with: Some("vfs_set_acl"),
    needs: TRAMPOLINE_NEEDS,
};

static TRAMPOLINE_BYTES: &[u8] = include_bytes_aligned!(concat!(env!("OUT_DIR"), "/TRAMPOLINE.o"));
const TRAMPOLINE_NEEDS: &str = "it needs Linux 6.1 or newer with CONFIG_SECURITY and trampolines";

/// The number of hooks for ACLs, which come first in [`TRAMPOLINE_HOOKS`].
const ACL_HOOKS: usize = 2;

/// Each program has the name of its function.
const TRAMPOLINE_HOOKS: [Hook; 19] = [
    Hook::new("security_inode_set_acl", "security_inode_set_acl"),
    Hook::new("security_inode_remove_acl", "security_inode_remove_acl"),
    Hook::new("security_inode_create", "security_inode_create"),
    Hook::new("security_inode_symlink", "security_inode_symlink"),
    Hook::new("security_inode_mkdir", "security_inode_mkdir"),
    Hook::new("security_inode_mknod", "security_inode_mknod"),
    Hook::new("security_inode_rmdir", "security_inode_rmdir"),
    Hook::new("security_inode_unlink", "security_inode_unlink"),
    Hook::new("security_inode_link", "security_inode_link"),
    Hook::new("security_inode_rename", "security_inode_rename"),
    Hook::new("d_instantiate", "d_instantiate"),
    Hook::new("d_instantiate_new", "d_instantiate_new"),
    Hook::new("security_inode_setattr", "security_inode_setattr"),
    Hook::new("security_inode_setxattr", "security_inode_setxattr"),
    Hook::new("security_inode_removexattr", "security_inode_removexattr"),
    Hook::new("vfs_fileattr_set", "vfs_fileattr_set"),
    Hook::new("security_file_permission", "security_file_permission"),
    Hook::new("file_update_time", "file_update_time"),
    Hook::new("__mark_inode_dirty", "__mark_inode_dirty"),
];

static SYSCALLS: ProbeObject = ProbeObject {
    bytes: include_bytes_aligned!(concat!(env!("OUT_DIR"), "/SYSCALLS.o")),
    file_hooks: &[
        Hook::new("tp_judge_call", "sys_enter"),
        Hook::new("tp_judge_open", "sys_exit"),
    ],
    target_kind: TargetKind::TypedTracepoint,
    obsolete_with: None,
    needs: "it needs Linux 6.5 or newer, or a recent 6.1, on x86-64",
};

/// The objects of a probe set, best first.
pub(crate) fn objects_of(set: ProbeSet) -> Vec<&'static ProbeObject> {
    match set {
        ProbeSet::Ctime => vec![&CTIME],
        ProbeSet::Ext4 => vec![&EXT4, &EXT4_RAW],
        ProbeSet::Trampoline => vec![&TRAMPOLINE, &TRAMPOLINE_WITHOUT_ACLS],
        // The programs know the system call numbers of x86-64 only.
        ProbeSet::Syscalls if cfg!(target_arch = "x86_64") => vec![&SYSCALLS],
        ProbeSet::Syscalls | ProbeSet::Walk => vec![],
    }
}
