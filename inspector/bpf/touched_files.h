// Tells by an open file whether a call on it may cross between servers and others. It is a part of
// touches.bpf.c. Each `judge_` function returns an `enum way`.
#include <linux/magic.h>

#define S_IFIFO 0010000
#define S_IFCHR 0020000
#define S_IFSOCK 0140000
#define AF_UNIX 1
#define SOCK_DGRAM 2
#define MNT_READONLY 0x40
#define MEMORY_MAJOR 1         // /dev/null, /dev/urandom and their like
#define OWN_TERMINAL (5 << 20) // /dev/tty
#define PROC_ROOT_INO 1

// Returns null for a descriptor that is not open. All fields of null read as 0.
static __always_inline struct file *file_at(const struct call *call, u32 number)
{
	struct task_struct *task = call->task;
	struct fdtable *fdt = BPF_CORE_READ(task, files, fdt);
	struct file *file = 0;

	if (number < BPF_CORE_READ(fdt, max_fds))
		bpf_probe_read_kernel(&file, sizeof(file), BPF_CORE_READ(fdt, fd) + number);
	return file;
}

static __always_inline u64 magic_of(struct file *file)
{
	return BPF_CORE_READ(file, f_inode, i_sb, s_magic);
}

static __always_inline u32 type_of(struct file *file)
{
	return BPF_CORE_READ(file, f_inode, i_mode) & S_IFMT;
}

// `name` has seven bytes and a final zero, or is padded with zeros.
static __always_inline int has_name(struct file *file, const char name[8])
{
	u64 found = 0, wanted;

	__builtin_memcpy(&wanted, name, sizeof(wanted));
	bpf_probe_read_kernel_str(&found, sizeof(found), BPF_CORE_READ(file, f_path.dentry, d_name.name));
	return found == wanted;
}

static __always_inline int is_inotify(struct file *file)
{
	return magic_of(file) == ANON_INODE_FS_MAGIC && has_name(file, "inotify");
}

// Whether this is the input or an output of a server, whose other end is with init.
static __always_inline int is_stream(const struct call *call, struct file *file)
{
	u64 ino = BPF_CORE_READ(file, f_inode, i_ino);

	if (magic_of(file) != PIPEFS_MAGIC)
		return 0;
	for (u32 i = 0; i < STREAMS; i++)
		if (call->watch->streams[i] == ino)
			return 1;
	return 0;
}

// A unix connection has both ends on one side, or else its `connect` was reported.
static __always_inline u32 judge_socket(struct file *file)
{
	struct socket *socket = BPF_CORE_READ(file, private_data);

	if (type_of(file) != S_IFSOCK)
		return NONE;
	if (BPF_CORE_READ(socket, ops, family) != AF_UNIX)
		return BY_SOCKET;
	return BPF_CORE_READ(socket, type) == SOCK_DGRAM ? BY_SOCKET : NONE;
}

static __always_inline u32 judge_device(struct file *file)
{
	return BPF_CORE_READ(file, f_inode, i_rdev) >> 20 == MEMORY_MAJOR ? NONE : BY_STREAM;
}

// Commands and servers may read the entries of their own side, the kernel's settings, and figures
// of the whole machine.
static __always_inline u32 judge_proc_file(const struct call *call, struct file *file)
{
	void *inode = BPF_CORE_READ(file, f_inode), *link = 0;
	struct proc_inode *entry = inode - bpf_core_field_offset(struct proc_inode, vfs_inode);
	void *pid = BPF_CORE_READ(entry, pid);

	if (pid) {
		bpf_probe_read_kernel(&link, sizeof(link), pid + bpf_core_field_offset(struct pid, tasks));
		if (!link)
			return BY_PROC;
		link -= bpf_core_field_offset(struct task_struct, pid_links);
		return (role_of(call->watch, link) == SERVER) != (call->role == SERVER) ? BY_PROC : NONE;
	}
	if (BPF_CORE_READ(entry, sysctl))
		return NONE;
	if (type_of(file) != S_IFREG || has_name(file, "locks\0\0"))
		return BY_PROC;
	return BPF_CORE_READ(file, f_path.dentry, d_parent, d_inode, i_ino) == PROC_ROOT_INO ? NONE : BY_PROC;
}

static __always_inline u32 judge_read(const struct call *call, struct file *file)
{
	switch (type_of(file)) {
	case S_IFIFO:
		return magic_of(file) != PIPEFS_MAGIC || is_stream(call, file) ? BY_STREAM : NONE;
	case S_IFCHR:
		return judge_device(file);
	}
	// The sockets of init lead to the host.
	return call->role == INIT ? NONE : judge_socket(file);
}

static __always_inline u32 judge_write(const struct call *call, struct file *file)
{
	if (magic_of(file) == ANON_INODE_FS_MAGIC)
		return NONE;
	// A file without a name is a part of the dump, as memory is.
	if (type_of(file) == S_IFREG)
		return BPF_CORE_READ(file, f_inode, i_nlink) ? BY_FILE : NONE;
	return judge_read(call, file);
}

static __always_inline u32 judge_opened(const struct call *call, struct file *file)
{
	u32 type = type_of(file);
	u64 magic = magic_of(file);

	if (type == S_IFCHR)
		return BPF_CORE_READ(file, f_inode, i_rdev) == OWN_TERMINAL ? NONE : judge_device(file);
	if (type != S_IFREG && type != S_IFDIR)
		return BY_STREAM;
	if (magic == PROC_SUPER_MAGIC)
		return judge_proc_file(call, file);
	if (call->role == SERVER)
		return NONE;
	// A file without a name may have come from the descriptors of a server.
	if (!BPF_CORE_READ(file, f_inode, i_nlink))
		return BY_FILE;
	if (type == S_IFDIR || magic == OVERLAYFS_SUPER_MAGIC)
		return NONE;
	// Elsewhere, no probe sees a server's stores to a mapping of this file.
	return BPF_CORE_READ(file, f_path.mnt, mnt_flags) & MNT_READONLY ? NONE : BY_FILE;
}

// Finds paths into /proc/PID. Calls such as `readlink` leave no open file to judge.
static __always_inline u32 judge_path(const struct call *call, u64 path)
{
	struct task_struct *task = call->task;
	char start[8] = {};

	if (BPF_CORE_READ(task, fs, pwd.dentry, d_inode, i_sb, s_magic) == PROC_SUPER_MAGIC)
		return BY_PROC;
	bpf_probe_read_user_str(start, sizeof(start), (const void *)path);
#pragma unroll
	for (u32 i = 0; i < 6; i++)
		if (start[i] != "/proc/"[i])
			return NONE;
	return start[6] >= '0' && start[6] <= '9' ? BY_PROC : NONE;
}

// These files carry nothing from a command to a server without a report.
static __always_inline int is_of_kernel(struct file *file)
{
	switch (magic_of(file)) {
	case PROC_SUPER_MAGIC:
	case SYSFS_MAGIC:
	case CGROUP_SUPER_MAGIC:
	case CGROUP2_SUPER_MAGIC:
	case ANON_INODE_FS_MAGIC:
	case PIPEFS_MAGIC:
	case SOCKFS_MAGIC:
		return 1;
	}
	return 0;
}

// In these two, null stands for any file.
static __always_inline void note_look(const struct call *call, struct file *file)
{
	if (!is_of_kernel(file))
		call->watch->has_looked = 1;
}

// Judges what a server learns from an open file: its content, its entries or its attributes.
static __always_inline u32 judge_look(const struct call *call, struct file *file)
{
	if (magic_of(file) == PROC_SUPER_MAGIC)
		return judge_proc_file(call, file);
	note_look(call, file);
	return NONE;
}

static __always_inline u32 judge_change(const struct call *call, struct file *file)
{
	if (!is_of_kernel(file))
		call->watch->has_changed = 1;
	return call->role == SERVER ? BY_FILE : NONE;
}

// An empty path names the open file `at`.
static __always_inline u32 judge_lookup(const struct call *call, struct file *at, u64 path,
					s64 result)
{
	char start[2];

	if (call->role != SERVER)
		return judge_path(call, path);
	if (bpf_probe_read_user_str(start, 2, (const void *)path) == 1)
		return judge_look(call, at);
	note_look(call, 0);
	// A server that has found nothing has learned nothing of a command.
	if (result < 0)
		return NONE;
	if (start[0] != '/' && magic_of(at) == PROC_SUPER_MAGIC)
		return judge_proc_file(call, at);
	return judge_path(call, path);
}
