// Reads the tasks of one sandbox without visiting any other task of the host.
//
// The iterator is linked to one task of the sandbox. From there the program walks the kernel's
// table of process numbers, an xarray, of the sandbox's pid namespace. It reports all tasks or
// none. docs/design/05-reading-the-tasks-of-one-sandbox.md explains why the walk is safe and
// complete.
#ifndef TIDEPOOL_MEMBERS_H
#define TIDEPOOL_MEMBERS_H

// Entries of an xarray that are nodes or marks instead of values.
#define INTERNAL(entry) (((entry) & 3) == 2)
#define HIGHEST_MARK 4096

// The most steps of a walk: one for each entry of a node, and one for its end.
#define STEPS (1 << 20)

// Copies the slots of a node and continues with them. A nonzero result ends the walk.
static __always_inline long enter_node(struct walk *walk, u32 depth, u64 entry)
{
	const void *slots;

	if (depth >= LEVELS || !INTERNAL(entry) || entry <= HIGHEST_MARK)
		return 1;
	// The entry of a node is its address plus the tag 2.
	slots = (const void *)(entry - 2) + bpf_core_field_offset(struct xa_node, slots);
	if (bpf_probe_read_kernel(walk->slots[depth], sizeof(walk->slots[depth]), slots))
		return 1;
	walk->at[depth] = 0;
	walk->depth = depth;
	return 0;
}

// Records the task of a process number, if it still has one. A nonzero result ends the walk.
static __always_inline long record_task(struct walk *walk, const void *pid)
{
	struct task_record *record;
	struct task_struct *task;
	struct upid upid;
	void *first = 0;
	u32 at = walk->count;

	if (bpf_probe_read_kernel(&first, sizeof(first), pid + bpf_core_field_offset(struct pid, tasks)))
		return 1;
	if (!first)
		return 0; // the number of a process group or session only
	task = first - bpf_core_field_offset(struct task_struct, pid_links);
	if (BPF_CORE_READ(task, flags) & PF_KTHREAD)
		return 0;
	if (at >= MEMBERS)
		return 1;
	record = &walk->found[at];
	read_upid(pid, walk->level, &upid);
	record->tid = BPF_CORE_READ(task, pid);
	record->tgid = BPF_CORE_READ(task, tgid);
	record->ns_tid = upid.nr;
	record->ns_tgid = number_at(BPF_CORE_READ(task, group_leader), walk->level);
	record->parent_tgid = BPF_CORE_READ(task, real_parent, tgid);
	record->exit_state = BPF_CORE_READ(task, exit_state);
	record->state = BPF_CORE_READ(task, __state);
	// As in iter_tasks.
	record->running = record->state == 0 || is_on_run_queue(task);
	record->start_boottime = BPF_CORE_READ(task, start_boottime);
	record->sum_exec_runtime = BPF_CORE_READ(task, se.sum_exec_runtime);
	record->nvcsw = BPF_CORE_READ(task, nvcsw);
	record->nivcsw = BPF_CORE_READ(task, nivcsw);
	record->pcount = 0;
	if (bpf_core_field_exists(task->sched_info.pcount))
		record->pcount = BPF_CORE_READ(task, sched_info.pcount);
	BPF_CORE_READ_INTO(&record->comm, task, comm);
	record->known = 0; // only iter_tasks reads registers
	walk->count = at + 1;
	return 0;
}

// Handles the next entry. A nonzero result ends the walk.
static long walk_step(u32 i, void *unused)
{
	struct walk *walk;
	u32 zero = 0, depth, at;
	u64 entry;

	walk = bpf_map_lookup_elem(&WALK, &zero);
	if (!walk)
		return 1;
	depth = walk->depth;
	if (depth >= LEVELS)
		return 1;
	at = walk->at[depth];
	if (at >= SLOTS) {
		if (depth == 0) {
			walk->done = 1;
			return 1;
		}
		walk->depth = depth - 1;
		return 0;
	}
	walk->at[depth] = at + 1;
	entry = walk->slots[depth][at];
	if (!entry)
		return 0;
	if (INTERNAL(entry))
		return enter_node(walk, depth + 1, entry);
	return record_task(walk, (const void *)entry);
}

SEC("iter/task")
int iter_members(struct bpf_iter__task *ctx)
{
	struct task_struct *task = ctx->task;
	struct sandbox *sandbox;
	struct upid upid;
	struct walk *walk;
	u32 zero = 0, level = 0, count;

	if (!task)
		return 0;
	sandbox = wanted_sandbox_of(task, &level);
	walk = bpf_map_lookup_elem(&WALK, &zero);
	if (!sandbox || !walk)
		return 0;
	// This kernel has nodes of another size.
	if (bpf_core_field_size(((struct xa_node *)0)->slots) != sizeof(walk->slots[0]))
		return 0;
	read_upid(BPF_CORE_READ(task, thread_pid), level, &upid);
	if (!upid.ns || BPF_CORE_READ(upid.ns, ns.inum) != sandbox->pid_ns)
		return 0;
	walk->level = level;
	walk->count = 0;
	walk->done = 0;
	if (enter_node(walk, 0, (u64)BPF_CORE_READ(upid.ns, idr.idr_rt.xa_head)))
		return 0;
	bpf_loop(STEPS, walk_step, 0, 0);
	count = walk->count;
	if (walk->done && count > 0 && count <= MEMBERS)
		bpf_seq_write(ctx->meta->seq, walk->found, count * sizeof(struct task_record));
	return 0;
}

#endif
