// Counts the calls of a sandbox that may have changed a file, for hosts where no better probe set
// works. x86-64. It does not say which file: one such call means that any file may have changed.
//
// Two kinds of writes need no call. The loader looks for shared mappings at each reading. Once an
// asynchronous ring exists, every reading reports a possible change.
//
// Calls are judged at their entry, before they act: see `docs/design/01-dirty-inodes.md`. Opens are
// judged at their exit, when the file is known: /dev/null is opened for writing all the time.

#define FMODE_WRITE 0x2
#define O_ACCMODE 03
#define O_CREATE_OR_TRUNCATE (0100 | 01000 | 020000000) // O_CREAT, O_TRUNC, the bit of O_TMPFILE
#define MAP_SHARED 0x1 // MAP_SHARED_VALIDATE has this bit too
#define MAP_ANONYMOUS 0x20
#define MADV_REMOVE 9

#define NR_OPEN 2
#define NR_OPENAT 257
#define NR_EXIT_GROUP 231

// Finds the open file of a descriptor. Another thread can replace the descriptor between this look
// and the kernel's own; that goes unseen.
static __always_inline struct file *file_at(struct task_struct *task, u32 number)
{
	struct files_struct *files = task->files;
	struct fdtable *fdt;
	struct file **table, *file = 0;

	if (!files)
		return 0;
	fdt = files->fdt;
	if (number >= fdt->max_fds)
		return 0;
	table = BPF_CORE_READ(fdt, fd);
	bpf_probe_read_kernel(&file, sizeof(file), table + number);
	return file;
}

// Returns whether a descriptor belongs to a file, directory or block device.
static __always_inline int is_file(struct task_struct *task, u32 number)
{
	struct file *file = file_at(task, number);
	u32 kind;

	if (!file)
		return 0;
	kind = BPF_CORE_READ(file, f_inode, i_mode) & S_IFMT;
	return kind == S_IFREG || kind == S_IFDIR || kind == S_IFBLK;
}

static __always_inline int is_writable(struct task_struct *task, u32 number)
{
	struct file *file = file_at(task, number);

	return file && BPF_CORE_READ(file, f_mode) & FMODE_WRITE;
}

static __always_inline void count_possible_change(struct sandbox *sandbox, u64 nr)
{
	sandbox->last_call = nr;
	__sync_fetch_and_add(&sandbox->calls, 1);
}

// One bit for each call number.
static const volatile u64 HARMLESS[8] = { HARMLESS_CALLS };

static __always_inline int is_harmless(u64 nr)
{
	return nr < 512 && ((HARMLESS[nr >> 6] >> (nr & 63)) & 1);
}

// Returns whether a call may change files, judged before it is made.
static __always_inline int may_change(struct task_struct *task, struct pt_regs *regs, u64 nr)
{
	switch (nr) {
	case 1:   // write
	case 18:  // pwrite64
	case 20:  // writev
	case 40:  // sendfile
	case 77:  // ftruncate
	case 285: // fallocate
	case 296: // pwritev
	case 328: // pwritev2
		return is_file(task, regs->di);
	case 275: // splice
	case 326: // copy_file_range
		return is_file(task, regs->dx);
	case 16: // ioctl
		switch ((u32)regs->si) {
		case 0x5401:     // TCGETS
		case 0x5413:     // TIOCGWINSZ
		case 0x541b:     // FIONREAD
		case 0x5421:     // FIONBIO
		case 0x5450:     // FIONCLEX
		case 0x5451:     // FIOCLEX
		case 0x80086601: // FS_IOC_GETFLAGS
		case 0xc020660b: // FS_IOC_FIEMAP
			return 0;
		}
		return is_file(task, regs->di);
	case 9: // mmap: a shared mapping that is writable now or after an mprotect
		if (regs->r10 & MAP_ANONYMOUS || !(regs->r10 & MAP_SHARED))
			return 0;
		return is_file(task, regs->r8) && is_writable(task, regs->r8);
	case 28: // madvise
		return (u32)regs->dx == MADV_REMOVE;
	case NR_OPEN:
	case NR_OPENAT:
		return 0; // judged at the exit
	}
	return 1;
}

SEC("tp_btf/sys_enter")
int tp_judge_call(u64 *ctx)
{
	struct task_struct *task = bpf_get_current_task_btf();
	struct pt_regs *regs = (struct pt_regs *)ctx[0];
	u64 nr = ctx[1];
	struct sandbox *sandbox;
	u32 level;
	// 32-bit calls have other numbers, so each counts as a change.
	int compat = task->thread_info.status & TS_COMPAT;

	// Most calls are harmless, and end here without a search for their sandbox.
	if (is_harmless(nr) && !compat)
		return 0;
	sandbox = sandbox_of(task, &level);
	if (!sandbox)
		return 0;
	if (nr == 425 || nr == (compat ? 245 : 206)) // io_uring_setup, io_setup
		__sync_fetch_and_add(&sandbox->rings, 1);
	else if (compat || may_change(task, regs, nr))
		count_possible_change(sandbox, nr);
	return 0;
}

// Returns whether an open call that failed may have created or truncated a file before.
static __always_inline int may_fail_after_change(s64 result)
{
	switch (result) {
	case -1:  // EPERM
	case -2:  // ENOENT
	case -17: // EEXIST
	case -20: // ENOTDIR
	case -21: // EISDIR
	case -30: // EROFS
	case -40: // ELOOP
		return 0;
	}
	return 1;
}

SEC("tp_btf/sys_exit")
int tp_judge_open(u64 *ctx)
{
	struct task_struct *task = bpf_get_current_task_btf();
	struct pt_regs *regs = (struct pt_regs *)ctx[0];
	u64 nr = regs->orig_ax, flags;
	s64 result = ctx[1];
	struct sandbox *sandbox;
	u32 level;
	int changed;

	if (nr == NR_OPEN)
		flags = regs->si;
	else if (nr == NR_OPENAT)
		flags = regs->dx;
	else
		return 0;
	if (!(flags & (O_ACCMODE | O_CREATE_OR_TRUNCATE)) || task->thread_info.status & TS_COMPAT)
		return 0;
	sandbox = sandbox_of(task, &level);
	if (!sandbox)
		return 0;
	// Opening a file for writing copies it from a lower layer into the upper. Another thread
	// may have closed the new descriptor already.
	if (result >= 0)
		changed = !file_at(task, result) || is_file(task, result);
	else
		changed = flags & O_CREATE_OR_TRUNCATE && may_fail_after_change(result);
	if (changed)
		count_possible_change(sandbox, nr);
	return 0;
}
