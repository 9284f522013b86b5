// Reports the first contact between the dumped processes of a sandbox, its *servers*, and anything
// else. See docs/design/101-untouched-servers.md. src/ebpf/touches.rs loads this, only on x86-64.
//
// A call that acts is judged at its entry, so that its report is never behind its effect.
#include "kernel.h"

// touch_rules.rs and touches.rs in src/ebpf mirror these three.
enum role { COMMAND, SERVER, INIT };
enum rule {
	ALWAYS, NEVER, READ, WRITE, CLOSE, SEND, ACCEPT, SOCKET, CONNECT, OPEN, OPEN_AT, PATH, PATH_AT,
	LOCK, FCNTL, IOCTL, CLONE, OWN_TASK, FUTEX, CHANGE, CHANGE_AT, CHANGE_OPEN, LOOK, PROCESS,
	KILL,
};
enum way {
	NONE, BY_CALL, BY_FILE, BY_STREAM, BY_SOCKET, BY_WATCH, BY_PROC, BY_SIGNAL, BY_LOCK, BY_PROCESS,
};

#define CALLS 512
#define STREAMS 64
#define MAX_LEVEL 32

volatile const u8 RULES[CALLS][4] = {};

struct touch_watch {
	u64 touch;            // way << 48 | role << 32 | number of the call or signal; 0 for none
	u64 youngest;         // the latest start of a server
	u64 init;             // its process id on the host
	u64 has_locks;        // a server held a file lock at the dump
	u64 has_looked;       // a server has looked up a path, listed a directory, or read a file
	u64 has_changed;      // a command may have changed a file, even if only for a moment
	u64 streams[STREAMS]; // the inodes of the pipes between init and servers
};
_Static_assert(sizeof(struct touch_watch) == 8 * (6 + STREAMS), "mirrored in touches.rs");

// By the inode of the pid namespace.
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(max_entries, 4096); // as many as sandboxes
	__type(key, u32);
	__type(value, struct touch_watch);
} WATCHES SEC(".maps");

// A system call of a watched task.
struct call {
	struct task_struct *task;
	struct touch_watch *watch;
	u32 role;
	u32 rule;
	u64 args[3];
};

// The watched pid namespace of a task, or 0. It is global, so the verifier checks its loop once.
__noinline int find_namespace(u64 task_address)
{
	const struct pid *pid = BPF_CORE_READ((struct task_struct *)task_address, thread_pid);
	const void *numbers = (const void *)pid + bpf_core_field_offset(struct pid, numbers);
	u32 depth = BPF_CORE_READ(pid, level), inum;

	for (u32 level = 1; level <= MAX_LEVEL && level <= depth; level++) {
		const struct upid *upid = numbers + level * sizeof(struct upid);

		inum = BPF_CORE_READ(upid, ns, ns.inum);
		if (bpf_map_lookup_elem(&WATCHES, &inum))
			return inum;
	}
	return 0;
}

static __always_inline struct touch_watch *find_untouched(u32 inum)
{
	struct touch_watch *watch = inum ? bpf_map_lookup_elem(&WATCHES, &inum) : 0;

	return watch && !watch->touch ? watch : 0;
}

static __always_inline u32 role_of(const struct touch_watch *watch, struct task_struct *task)
{
	if (BPF_CORE_READ(task, tgid) == watch->init)
		return INIT;
	return BPF_CORE_READ(task, group_leader, start_boottime) <= watch->youngest ? SERVER : COMMAND;
}

static __always_inline void report(struct touch_watch *watch, u64 way, u64 role, u32 number)
{
	if (way != NONE)
		__sync_val_compare_and_swap(&watch->touch, 0, way << 48 | role << 32 | number);
}

#include "touched_files.h"

#define ENOENT 2
#define ENXIO 6
#define EACCES 13
#define EEXIST 17
#define ENOTDIR 20
#define EISDIR 21
#define EROFS 30
#define ELOOP 40
#define O_ACCMODE 03
#define O_WRONLY 01
#define O_CREATE_OR_TRUNCATE (0100 | 01000)
#define CLONE_THREAD 0x10000
#define FUTEX_PRIVATE 128

// Returns 0 if the current task is not watched.
static __always_inline int read_call(struct call *call, const struct pt_regs *regs, u64 nr)
{
	struct task_struct *task = bpf_get_current_task_btf();
	u64 address = bpf_get_current_task();

	call->watch = find_untouched(find_namespace(address));
	if (!call->watch)
		return 0;
	call->task = (struct task_struct *)address;
	call->role = role_of(call->watch, call->task);
	call->rule = ALWAYS;
	// 32-bit calls have other numbers.
	if (nr < CALLS && !(task->thread_info.status & TS_COMPAT)) {
		// The barrier keeps the mask in the code, for verifiers that lose the bound.
		asm volatile("" : "+r"(nr));
		call->rule = RULES[nr & (CALLS - 1)][call->role & 3];
	}
	if (call->rule == NEVER)
		return 0;
	call->args[0] = BPF_CORE_READ(regs, di);
	call->args[1] = BPF_CORE_READ(regs, si);
	call->args[2] = BPF_CORE_READ(regs, dx);
	return 1;
}

// A server that takes a lock is reported. So a command can meet only the locks in the dump.
static __always_inline u32 judge_lock(const struct call *call)
{
	return call->role == SERVER || call->watch->has_locks ? BY_LOCK : NONE;
}

static __always_inline u32 judge_fcntl(const struct call *call)
{
	switch ((u32)call->args[1]) {
	case 0 ... 4:       // F_DUPFD, and the flags of descriptors and files
	case 1030 ... 1034: // F_DUPFD_CLOEXEC, the size of a pipe, seals
		return NONE;
	case 5 ... 7:   // record locks
	case 36 ... 38: // the same for an open file
		return judge_lock(call);
	}
	return BY_CALL;
}

static __always_inline u32 judge_ioctl(u32 request)
{
	switch (request) {
	case 0x5401: // TCGETS
	case 0x5413: // TIOCGWINSZ
	case 0x541b: // FIONREAD
	case 0x5421: // FIONBIO
	case 0x5451: // FIOCLEX
		return NONE;
	}
	return BY_CALL;
}

static __always_inline u32 judge_open_entry(const struct call *call, u64 path, u64 flags)
{
	if (call->role == SERVER)
		return flags & (O_ACCMODE | O_CREATE_OR_TRUNCATE) ? BY_FILE : NONE;
	return judge_path(call, path);
}

static __always_inline u32 judge_entry(const struct call *call)
{
	switch (call->rule) {
	case READ: // here, since the queue of events is empty before the call's exit
		return is_inotify(file_at(call, call->args[0])) ? BY_WATCH : NONE;
	case WRITE:
		return judge_write(call, file_at(call, call->args[0]));
	case CLOSE:
		return is_stream(call, file_at(call, call->args[0])) ? BY_STREAM : NONE;
	case SEND:
		return judge_socket(file_at(call, call->args[0]));
	case SOCKET:
		return (u32)call->args[0] == AF_UNIX ? NONE : BY_SOCKET;
	case OPEN:
		return judge_open_entry(call, call->args[0], call->args[1]);
	case OPEN_AT:
		return judge_open_entry(call, call->args[1], call->args[2]);
	case LOCK:
		return judge_lock(call);
	case FCNTL:
		return judge_fcntl(call);
	case IOCTL:
		return judge_ioctl(call->args[1]);
	case CLONE:
		return call->args[0] & CLONE_THREAD ? NONE : BY_PROCESS;
	case PROCESS:
		return BY_PROCESS;
	case CHANGE:
	case CHANGE_AT:
		return judge_change(call, 0);
	case CHANGE_OPEN:
		return judge_change(call, file_at(call, call->args[0]));
	case LOOK:
		return judge_look(call, file_at(call, call->args[0]));
	case OWN_TASK:
		return (u32)call->args[0] ? BY_CALL : NONE;
	case ACCEPT:
	case CONNECT:
	case PATH:
	case PATH_AT:
	case FUTEX:
	case KILL:
		return NONE; // judged at the exit
	}
	return BY_CALL;
}

static __always_inline u32 judge_open_exit(const struct call *call, u64 flags, s64 result)
{
	struct file *file = result >= 0 ? file_at(call, result) : 0;

	if (call->role == SERVER)
		note_look(call, file);
	else if (flags & (O_ACCMODE | O_CREATE_OR_TRUNCATE) && type_of(file) == S_IFREG)
		judge_change(call, file);
	if (result >= 0)
		return judge_opened(call, file);
	switch (-result) {
	case ENOENT:
	case EACCES:
	case EEXIST:
	case ENOTDIR:
	case EISDIR:
	case EROFS:
	case ELOOP:
		return NONE;
	case ENXIO: // a FIFO without a reader, or else a shell that tries /dev/tty
		return (flags & O_ACCMODE) == O_WRONLY ? BY_STREAM : NONE;
	}
	return BY_FILE;
}

// A server may read a change of a held file that a command then takes back.
static __always_inline u32 judge_read_exit(const struct call *call, struct file *file)
{
	if (type_of(file) == S_IFREG && BPF_CORE_READ(file, f_inode, i_nlink))
		return judge_look(call, file);
	return judge_read(call, file);
}

static __always_inline u32 judge_exit(const struct call *call, s64 result)
{
	switch (call->rule) {
	case READ:
		return result >= 0 ? judge_read_exit(call, file_at(call, call->args[0])) : NONE;
	case ACCEPT:
		return result >= 0 ? BY_SOCKET : NONE;
	case CONNECT: // the C library tries the socket of nscd
		return result == -ENOENT ? NONE : BY_SOCKET;
	case OPEN:
		return judge_open_exit(call, call->args[1], result);
	case OPEN_AT:
		return judge_open_exit(call, call->args[2], result);
	case PATH: // here, since the kernel has paged the path in by now
	case CHANGE:
		return judge_lookup(call, 0, call->args[0], result);
	case PATH_AT:
	case CHANGE_AT:
		return judge_lookup(call, file_at(call, call->args[0]), call->args[1], result);
	case KILL: // signal 0 shows that a process lives, and passes no hook
		return result == 0 && (u32)call->args[1] == 0 ? BY_CALL : NONE;
	case FUTEX: // it has woken a waiter that may be in another process
		return result > 0 && !(call->args[1] & FUTEX_PRIVATE) ? BY_CALL : NONE;
	}
	return NONE;
}

// Calls of the host's own processes end at this check.
static __always_inline int is_of_host(void)
{
	struct task_struct *task = bpf_get_current_task_btf();

	return task->thread_pid->level == 0;
}

SEC("raw_tracepoint/sys_enter")
int tp_touch_enter(struct bpf_raw_tracepoint_args *ctx)
{
	struct call call;

	if (!is_of_host() && read_call(&call, (const struct pt_regs *)ctx->args[0], ctx->args[1]))
		report(call.watch, judge_entry(&call), call.role, ctx->args[1]);
	return 0;
}

SEC("raw_tracepoint/sys_exit")
int tp_touch_exit(struct bpf_raw_tracepoint_args *ctx)
{
	const struct pt_regs *regs = (const struct pt_regs *)ctx->args[0];
	struct call call;
	u64 nr;

	if (is_of_host())
		return 0;
	nr = BPF_CORE_READ(regs, orig_ax);
	if (read_call(&call, regs, nr))
		report(call.watch, judge_exit(&call, ctx->args[1]), call.role, nr);
	return 0;
}

#define SEND_SIG_PRIV 1
#define SI_TIMER -2

// A timer's signal comes from an interrupt, so the current task is not its sender.
static __always_inline int is_of_timer(u32 signal, u64 info)
{
	int fields[3] = {}; // number, error, code

	if (info == SEND_SIG_PRIV)
		return signal == 14 || signal == 26 || signal == 27; // SIGALRM, SIGVTALRM, SIGPROF
	bpf_probe_read_kernel(fields, sizeof(fields), (const void *)info);
	return fields[2] == SI_TIMER;
}

SEC("raw_tracepoint/signal_generate")
int tp_touch_signal(struct bpf_raw_tracepoint_args *ctx)
{
	u64 sender = bpf_get_current_task(), target = ctx->args[2];
	u32 inum = find_namespace(target), role = INIT; // init and the host count as one
	struct touch_watch *watch = find_untouched(inum);

	if (!watch || is_of_timer(ctx->args[0], ctx->args[1]))
		return 0;
	if ((u32)find_namespace(sender) == inum)
		role = role_of(watch, (struct task_struct *)sender);
	if ((role == SERVER) != (role_of(watch, (struct task_struct *)target) == SERVER))
		report(watch, BY_SIGNAL, role, ctx->args[0]);
	return 0;
}

char LICENSE[] SEC("license") = "Dual MIT/GPL";
