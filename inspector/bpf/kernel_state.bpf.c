// Counts the acts by which the sandbox in a microVM may change its kernel, and which a container
// would refuse. src/ebpf/kernel_watch.rs loads it. See docs/design/85-microvms.md.
#include "kernel.h"
#include <linux/capability.h>
#include <linux/magic.h>

#pragma clang attribute push(__attribute__((preserve_access_index)), apply_to = record)
struct task_struct___creds {
	const void *cred;
	const void *real_cred;
};
#pragma clang attribute pop

#define S_IFCHR 0020000
#define FMODE_WRITE 2
// The kernel only asks whether to show or allow more, and does not act on it.
#define CAP_OPT_NOAUDIT 2
#define BIT(name) (1ull << CAP_##name)
// These concern files and processes, which the other probes see.
#define HARMLESS_CAPS                                                                          \
	(BIT(CHOWN) | BIT(DAC_OVERRIDE) | BIT(DAC_READ_SEARCH) | BIT(FOWNER) | BIT(FSETID) |   \
	 BIT(KILL) | BIT(SETGID) | BIT(SETUID) | BIT(SETPCAP) | BIT(LINUX_IMMUTABLE) |         \
	 BIT(NET_BIND_SERVICE) | BIT(NET_RAW) | BIT(IPC_LOCK) | BIT(IPC_OWNER) |               \
	 BIT(SYS_CHROOT) | BIT(SYS_PTRACE) | BIT(SYS_NICE) | BIT(SYS_RESOURCE) | BIT(MKNOD) |  \
	 BIT(LEASE) | BIT(AUDIT_WRITE) | BIT(SETFCAP) | BIT(BLOCK_SUSPEND))

// The kernel's number of the sandbox's disk.
const volatile u32 DISK = 0;

// By kind of act: a capability, a setting or file system, a device, a key, another's memory.
struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, 5);
	__type(key, u32);
	__type(value, u64);
} ACTS SEC(".maps");

static __always_inline int count_act(u32 kind)
{
	u64 *count = bpf_map_lookup_elem(&ACTS, &kind);

	if (count && bpf_get_current_task_btf()->thread_pid->level > 0)
		__sync_fetch_and_add(count, 1);
	return 0;
}

static __always_inline u64 magic_of(struct super_block *sb)
{
	return sb->s_magic;
}

// An overlay writes to another file system, which is judged itself.
static __always_inline int is_observed(struct super_block *sb)
{
	u64 magic = magic_of(sb);

	return sb->s_dev == DISK || magic == OVERLAYFS_SUPER_MAGIC || magic == TMPFS_MAGIC ||
	       magic == DEVPTS_SUPER_MAGIC || magic == PIPEFS_MAGIC || magic == SOCKFS_MAGIC ||
	       magic == PROC_SUPER_MAGIC;
}

SEC("fentry/security_capable")
int security_capable(u64 *ctx)
{
	struct task_struct___creds *task = (void *)bpf_get_current_task_btf();

	if (HARMLESS_CAPS >> (ctx[2] & 63) & 1 || ctx[3] & CAP_OPT_NOAUDIT)
		return 0;
	// The overlay reads its own attributes with borrowed credentials.
	return task->cred == task->real_cred ? count_act(0) : 0;
}

SEC("fentry/mnt_want_write")
int mnt_want_write(u64 *ctx)
{
	return is_observed(((struct vfsmount *)ctx[0])->mnt_sb) ? 0 : count_act(1);
}

SEC("fentry/security_file_open")
int security_file_open(u64 *ctx)
{
	struct file *file = (struct file *)ctx[0];
	struct inode *inode = file->f_inode;
	u32 major = inode->i_rdev >> 20, type = inode->i_mode & S_IFMT;
	struct proc_inode *of_proc;

	// An ioctl needs no right to write. /dev/null with its kin, and terminals, keep nothing.
	if (type == S_IFCHR || type == S_IFBLK)
		return type == S_IFCHR && (major == 1 || major == 5 || major == 136) ? 0 : count_act(2);
	if (!(file->f_mode & FMODE_WRITE))
		return 0;
	if (magic_of(inode->i_sb) != PROC_SUPER_MAGIC)
		return is_observed(inode->i_sb) ? 0 : count_act(1);
	of_proc = (void *)BPF_CORE_READ(file, f_inode) -
		  bpf_core_field_offset(struct proc_inode, vfs_inode);
	return BPF_CORE_READ(of_proc, pid) ? 0 : count_act(1);
}

SEC("fentry/lookup_user_key")
int lookup_user_key(u64 *ctx)
{
	return count_act(3);
}

// Its target need not run.
SEC("fentry/__x64_sys_process_vm_writev")
int __x64_sys_process_vm_writev(u64 *ctx)
{
	return count_act(4);
}

char LICENSE[] SEC("license") = "Dual MIT/GPL";
