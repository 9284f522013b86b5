// The maps, and the filter at the start of every program. "The loader" is the Rust side, src/ebpf/.
#ifndef TIDEPOOL_MAPS_H
#define TIDEPOOL_MAPS_H

// A cell is an entry of `SANDBOXES` and is reused. A slot numbers one registration and is not.

// The registered sandboxes: an open hash table by the inode of the pid namespace, filled by the
// loader. It lies in an array, whose look-up is a few instructions without a call. A sandbox is in
// one of PROBES consecutive cells, starting at its hash.
#define CELLS 16384 // mirrored in sandbox_table.rs
#define PROBES 4

struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(map_flags, BPF_F_MMAPABLE);
	__uint(max_entries, CELLS);
	__type(key, u32);
	__type(value, struct sandbox);
} SANDBOXES SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(map_flags, BPF_F_MMAPABLE);
	__uint(max_entries, 1);
	__type(key, u32);
	__type(value, struct outside);
} OUTSIDE SEC(".maps");

// Roots of upper directories, with the cell of their sandbox.
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(max_entries, CELLS);
	__type(key, struct upper);
	__type(value, u32);
} UPPERS SEC(".maps");

// Dirty inodes of all sandboxes, in order. Not a map that evicts, which would lose changes
// silently.
struct {
	__uint(type, BPF_MAP_TYPE_RINGBUF);
	__uint(max_entries, 16777216); // set at load
} LOG SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_RINGBUF);
	__uint(max_entries, 4194304); // set at load
} EVENTS SEC(".maps");

// The slot whose tasks `iter_tasks` reports.
struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, 1);
	__type(key, u32);
	__type(value, u32);
} WANTED SEC(".maps");

// The state of `iter_members` for each slot. The loader makes one reading of a slot at a time.
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__uint(max_entries, 4096); // set at load
	__type(key, u32);
	__type(value, struct walk);
} WALKS SEC(".maps");

// The current thaw watch of each slot.
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__uint(max_entries, 4096); // set at load
	__type(key, u32);
	__type(value, struct watch);
} WATCHED SEC(".maps");

// System calls and signals of the watched tasks.
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__uint(max_entries, 65536); // set at load
	__type(key, struct call_key);
	__type(value, struct task_calls);
} CALLS SEC(".maps");

// The kernel's limit (MAX_PID_NS_LEVEL).
#define MAX_LEVEL 32

// Reads the number and namespace of a task at one level of its pid namespaces. `pid` is an address,
// not a verified pointer, so the bounds of the array in the kernel's types do not apply.
static __always_inline void read_upid(const void *pid, u32 level, struct upid *out)
{
	const void *at = pid + bpf_core_field_offset(struct pid, numbers) + level * sizeof(struct upid);

	if (bpf_probe_read_kernel(out, sizeof(*out), at)) {
		out->nr = 0;
		out->ns = 0;
	}
}

// Finds the sandbox of a pid namespace.
static __always_inline struct sandbox *find_cell(u32 inum)
{
	struct sandbox *sandbox;
	u32 at;

#pragma unroll
	for (u32 i = 0; i < PROBES; i++) {
		at = (inum + i) & (CELLS - 1);
		sandbox = bpf_map_lookup_elem(&SANDBOXES, &at);
		if (sandbox && sandbox->pid_ns == inum)
			return sandbox;
	}
	return 0;
}

#if DIRECT
// Levels that are read by plain loads. This needs the flexible array of levels of Linux 6.5, which
// later releases of 6.1 have too.
#define NEAR 2

// The verifier accepts a constant offset from a typed pointer.
static __always_inline u32 near_inum(struct pid *pid, const u32 level)
{
	struct upid *upid;

	upid = (void *)pid + bpf_core_field_offset(struct pid, numbers) + level * sizeof(struct upid);
	return upid->ns->ns.inum;
}
#else
#define NEAR 0
#endif

// The sandbox of a task: that of its outermost registered pid namespace, so that nested namespaces
// belong to it too. Kernel threads have none, since writeback is not a new change. io-wq workers
// are no kernel threads in this sense and count for their process.
static __always_inline struct sandbox *sandbox_of(struct task_struct *task, u32 *at_level)
{
	struct sandbox *sandbox;
	struct upid upid;
	struct pid *pid;
	u32 level, depth, inum;

	if (task->flags & PF_KTHREAD)
		return 0;
	pid = task->thread_pid;
	if (!pid)
		return 0;
	depth = pid->level;
	if (depth == 0)
		return 0; // a process of the host: most calls end here
#if DIRECT
	sandbox = find_cell(near_inum(pid, 1));
	*at_level = 1;
	if (sandbox || depth == 1)
		return sandbox;
	sandbox = find_cell(near_inum(pid, 2));
	*at_level = 2;
	if (sandbox || depth == 2)
		return sandbox;
#endif
	for (level = NEAR + 1; level <= MAX_LEVEL; level++) {
		if (level > depth)
			break;
		read_upid(pid, level, &upid);
		inum = BPF_CORE_READ(upid.ns, ns.inum);
		sandbox = find_cell(inum);
		if (sandbox) {
			*at_level = level;
			return sandbox;
		}
	}
	return 0;
}

// The thread id of a task in its pid namespace of this level; 0 if it has none.
static __always_inline u32 number_at(struct task_struct *task, u32 level)
{
	struct upid upid;
	const void *pid;

	pid = BPF_CORE_READ(task, thread_pid);
	if (!pid)
		return 0;
	read_upid(pid, level, &upid);
	return upid.nr;
}

#endif
