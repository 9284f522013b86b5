// Notes the system calls that fail because a disk has no free block. Attached only while a disk has
// less room than its limit. See docs/design/105-incidents.md.
//
// ENOSPC alone proves nothing: /dev/full, a full tmpfs and many limits of the kernel give it too.

#define NO_SPACE 28 // ENOSPC

// A task's requests for blocks that ext4 has not granted, by `task_key`.
struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, 16384);
	__type(key, u64);
	__type(value, u32);
} UNGRANTED SEC(".maps");

// A later task with the same number gets another key.
static __always_inline u64 task_key(struct task_struct *task)
{
	return task->start_boottime ^ task->pid;
}

static __always_inline int note_request(void)
{
	struct task_struct *task = bpf_get_current_task_btf();
	u64 key = task_key(task);
	u32 *ungranted = bpf_map_lookup_elem(&UNGRANTED, &key);
	u32 level, first = 1;

	if (ungranted)
		*ungranted += 1;
	else if (sandbox_of(task, &level))
		bpf_map_update_elem(&UNGRANTED, &key, &first, BPF_ANY);
	return 0;
}

static __always_inline int note_grant(void)
{
	u64 key = task_key(bpf_get_current_task_btf());
	u32 *ungranted = bpf_map_lookup_elem(&UNGRANTED, &key);

	if (ungranted && *ungranted)
		*ungranted -= 1;
	return 0;
}

// A buffered write only reserves its blocks. It reaches its end only if it has got them.
SEC("raw_tracepoint/ext4_da_write_begin")
int tp_write_begin(struct bpf_raw_tracepoint_args *ctx)
{
	return note_request();
}

SEC("raw_tracepoint/ext4_da_write_end")
int tp_write_end(struct bpf_raw_tracepoint_args *ctx)
{
	return note_grant();
}

// All other calls allocate at once, as mkdir, fallocate and direct writes do.
SEC("raw_tracepoint/ext4_request_blocks")
int tp_blocks_asked(struct bpf_raw_tracepoint_args *ctx)
{
	return note_request();
}

// The arguments are the request and its first block, which is 0 after a failure.
SEC("raw_tracepoint/ext4_allocate_blocks")
int tp_blocks_given(struct bpf_raw_tracepoint_args *ctx)
{
	return ctx->args[1] ? note_grant() : 0;
}

SEC("raw_tracepoint/sys_exit")
int tp_no_space(struct bpf_raw_tracepoint_args *ctx)
{
	struct task_struct *task;
	struct sandbox *sandbox;
	u32 level, *ungranted;
	u64 key;

	if ((s64)ctx->args[1] != -NO_SPACE)
		return 0;
	task = bpf_get_current_task_btf();
	key = task_key(task);
	ungranted = bpf_map_lookup_elem(&UNGRANTED, &key);
	if (!ungranted || !*ungranted)
		return 0;
	*ungranted = 0;
	sandbox = sandbox_of(task, &level);
	if (sandbox)
		sandbox->no_space = 1;
	return 0;
}
