// The kernel types that the programs read, with only the fields that they use.
//
// `preserve_access_index` makes every access a CO-RE relocation: the loader takes the offsets from
// the running kernel. So the build needs no vmlinux.h, only the kernel's user-space headers.
#ifndef TIDEPOOL_KERNEL_H
#define TIDEPOOL_KERNEL_H

#include <linux/bpf.h>
#include <linux/types.h>
#include <bpf/bpf_helpers.h>
#include <bpf/bpf_core_read.h>

typedef __u8 u8;
typedef __u16 u16;
typedef __u32 u32;
typedef __s32 s32;
typedef __s64 s64;
typedef __u64 u64;

#pragma clang attribute push(__attribute__((preserve_access_index)), apply_to = record)

struct ns_common {
	unsigned int inum;
};

struct xarray {
	void *xa_head;
};

struct xa_node {
	unsigned char shift;
	void *slots[64];
};

struct idr {
	struct xarray idr_rt;
};

struct pid_namespace {
	struct ns_common ns;
	struct idr idr;
};

struct hlist_node {
	struct hlist_node *next;
};

struct hlist_head {
	struct hlist_node *first;
};

struct upid {
	int nr;
	struct pid_namespace *ns;
};

struct pid {
	unsigned int level;
	struct hlist_head tasks[4];
	struct upid numbers[1];
};

struct sched_entity {
	u64 sum_exec_runtime;
};

struct sched_info {
	unsigned long pcount;
};

struct hrtimer {
	s64 _softexpires;
};

struct timer_list {
	unsigned long expires;
};

struct restart_block {
	struct {
		u32 *uaddr;
	} futex;
};

struct thread_info {
	unsigned long flags;
	u32 status;
};

struct vfsmount {
	struct super_block *mnt_sb;
	int mnt_flags;
};

struct path {
	struct vfsmount *mnt;
	struct dentry *dentry;
};

struct fs_struct {
	struct path pwd;
};

struct proto_ops {
	int family;
};

struct socket {
	short type;
	const struct proto_ops *ops;
};

struct qstr {
	const unsigned char *name;
};

struct file {
	struct path f_path;
	void *private_data;
	unsigned int f_mode;
	struct inode *f_inode;
};

struct dentry {
	struct qstr d_name;
	struct dentry *d_parent;
	struct inode *d_inode;
	union {
		struct hlist_node d_alias;
	} d_u;
};

// The same in newer kernels, where the union has no name.
struct dentry___unnamed {
	struct hlist_node d_alias;
};

struct fdtable {
	unsigned int max_fds;
	struct file **fd;
};

struct files_struct {
	struct fdtable *fdt;
};

struct sigset {
	unsigned long sig[1];
};

struct sigpending {
	struct sigset signal;
};

struct signal_struct {
	struct sigpending shared_pending;
};

struct task_struct {
	void *stack;
	struct restart_block restart_block;
	struct files_struct *files;
	struct fs_struct *fs;
	struct signal_struct *signal;
	struct hlist_node pid_links[4];
	struct thread_info thread_info;
	unsigned int __state;
	unsigned int flags;
	int on_cpu;
	int on_rq;
	struct sched_entity se;
	struct sched_info sched_info;
	int exit_state;
	int exit_code;
	int pid;
	int tgid;
	struct task_struct *real_parent;
	struct task_struct *group_leader;
	struct pid *thread_pid;
	unsigned long nvcsw;
	unsigned long nivcsw;
	u64 start_boottime;
	char comm[16];
};

// x86-64. effects.bpf.c checks that `orig_ax` exists before it reads these fields.
// files_syscalls.h does not check: its programs are loaded only on x86-64.
struct pt_regs {
	unsigned long r10;
	unsigned long r8;
	unsigned long ax;
	unsigned long cx;
	unsigned long dx;
	unsigned long si;
	unsigned long di;
	unsigned long orig_ax;
	unsigned long ip;
	u16 cs;
	unsigned long sp;
};

struct super_block {
	u32 s_dev;
	unsigned long s_magic;
};

struct inode {
	u16 i_mode;
	struct super_block *i_sb;
	unsigned long i_ino;
	unsigned int i_nlink;
	struct hlist_head i_dentry;
	u32 i_generation;
	u32 i_rdev;
};

struct proc_inode {
	struct pid *pid;
	struct ctl_table_header *sysctl;
	struct inode vfs_inode;
};

struct address_space {
	struct inode *host;
};

struct gendisk {
	int major;
	int first_minor;
};

struct request_queue {
	struct gendisk *disk;
};

struct request {
	struct request_queue *q;
	u32 cmd_flags;
	u64 __sector;
};

struct linux_binprm {
	const char *filename;
};

struct bpf_iter_meta {
	struct seq_file *seq;
} __attribute__((aligned(8)));

struct bpf_iter__task {
	struct bpf_iter_meta *meta;
	struct task_struct *task;
};

#pragma clang attribute pop

// Tests a field that is an `int` in some kernels and one byte in others.
#define IS_SET(field)                                                           \
	({                                                                      \
		u64 value = 0;                                                  \
		bpf_core_read(&value, bpf_core_field_size(field), &(field));    \
		value != 0;                                                     \
	})

// Returns whether a task is on a CPU or waits for one.
static __always_inline int is_on_run_queue(const struct task_struct *task)
{
	return IS_SET(task->on_rq) || (bpf_core_field_exists(task->on_cpu) && IS_SET(task->on_cpu));
}

#define PF_KTHREAD 0x00200000

#define S_IFMT 0170000
#define S_IFREG 0100000
#define S_IFDIR 0040000
#define S_IFBLK 0060000

// SIGSTOP, SIGTSTP, SIGTTIN, SIGTTOU, as bits of a set.
#define STOP_SIGNALS 0x3c0000ul

// On x86-64: the code segment of 64-bit code, and a task in a system call with 32-bit numbers.
#define USER_CS_64 0x33
#define TS_COMPAT 0x0002

#endif
