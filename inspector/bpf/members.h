// Reads the tasks of one sandbox without visiting any other task of the host.
//
// The iterator is linked to one task of the sandbox. From there the program walks the kernel's
// table of process numbers, an xarray, of the sandbox's pid namespace. Each run reports one page
// of tasks, which counts only if a `page_end` follows it.
// docs/design/05-reading-the-tasks-of-one-sandbox.md explains why the walk is safe and complete.
#ifndef TIDEPOOL_MEMBERS_H
#define TIDEPOOL_MEMBERS_H

// Entries of an xarray that are nodes or marks instead of values.
#define INTERNAL(entry) (((entry) & 3) == 2)
#define HIGHEST_MARK 4096

// The most steps of a walk: one for each entry of a node, and one for its end.
#define STEPS (1 << 20)

// More than the size of any kernel stack.
#define MAX_STACK_BYTES (1 << 17)

// The context of each step of a walk.
struct walker {
	struct walk *walk;
	struct seq_file *output;
};

// Copies the slots of a node and continues with them. A nonzero result ends the walk.
static __always_inline long enter_node(struct walk *walk, u32 depth, u64 entry, u32 base)
{
	const void *node, *slots;
	unsigned char shift = 0;

	if (depth >= LEVELS || !INTERNAL(entry) || entry <= HIGHEST_MARK)
		return 1;
	// The entry of a node is its address plus the tag 2.
	node = (const void *)(entry - 2);
	slots = node + bpf_core_field_offset(struct xa_node, slots);
	if (bpf_probe_read_kernel(walk->slots[depth], sizeof(walk->slots[depth]), slots))
		return 1;
	if (bpf_probe_read_kernel(&shift, 1, node + bpf_core_field_offset(struct xa_node, shift)))
		return 1;
	walk->at[depth] = 0;
	walk->base[depth] = base;
	walk->shift[depth] = shift & 31;
	walk->depth = depth;
	return 0;
}

// Adds the registers of a task. They lie at the same place of every kernel stack.
static __always_inline void record_registers(struct walk *walk, struct task_struct *task)
{
	struct task_record *record = &walk->record;
	u64 stack = (u64)BPF_CORE_READ(task, stack);
	struct pt_regs *regs;

	if (!bpf_core_field_exists(((struct pt_regs *)0)->orig_ax) || !stack)
		return;
	regs = (struct pt_regs *)(stack + (walk->own_regs - walk->own_stack));
	if (BPF_CORE_READ(regs, cs) != USER_CS_64)
		return;
	if (BPF_CORE_READ(task, thread_info.status) & TS_COMPAT)
		return;
	record->known = 1;
	record->orig_ax = BPF_CORE_READ(regs, orig_ax);
	record->ax = BPF_CORE_READ(regs, ax);
	record->ip = BPF_CORE_READ(regs, ip);
	record->sp = BPF_CORE_READ(regs, sp);
	record->si = BPF_CORE_READ(regs, si);
	record->dx = BPF_CORE_READ(regs, dx);
	record->r10 = BPF_CORE_READ(regs, r10);
}

// Reports the task of a process number, if it still has one. A nonzero result ends the walk.
static __always_inline long record_task(struct walker *walker, const void *pid)
{
	struct walk *walk = walker->walk;
	struct task_record *record = &walk->record;
	struct task_struct *task;
	struct upid upid;
	void *first = 0;

	if (bpf_probe_read_kernel(&first, sizeof(first), pid + bpf_core_field_offset(struct pid, tasks)))
		return 1;
	if (!first)
		return 0; // the number of a process group or session only
	task = first - bpf_core_field_offset(struct task_struct, pid_links);
	if (BPF_CORE_READ(task, flags) & PF_KTHREAD)
		return 0;
	__builtin_memset(record, 0, sizeof(*record));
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
	if (bpf_core_field_exists(task->sched_info.pcount))
		record->pcount = BPF_CORE_READ(task, sched_info.pcount);
	BPF_CORE_READ_INTO(&record->comm, task, comm);
	record->stopping = (BPF_CORE_READ(task, signal, shared_pending.signal.sig[0]) & STOP_SIGNALS) != 0;
	record_registers(walk, task);
	walk->count++;
	return bpf_seq_write(walker->output, record, sizeof(*record)) != 0;
}

// Handles the next entry. A nonzero result ends the walk.
static long walk_step(u32 i, struct walker *walker)
{
	struct walk *walk = walker->walk;
	u32 depth = walk->depth, at, number, shift;
	u64 entry;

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
	shift = walk->shift[depth];
	number = walk->base[depth] + (at << shift);
	if (!entry || number + (1 << shift) <= walk->from)
		return 0;
	if (INTERNAL(entry))
		return enter_node(walk, depth + 1, entry, number);
	if (walk->count >= MEMBERS) {
		walk->end.next = number;
		walk->done = 1;
		return 1;
	}
	return record_task(walker, (const void *)entry);
}

SEC("iter/task")
int iter_members(struct bpf_iter__task *ctx)
{
	struct task_struct *task = ctx->task;
	struct sandbox *sandbox;
	struct walker walker;
	struct upid upid;
	struct walk *walk;
	u32 level = 0, slot;

	if (!task)
		return 0;
	sandbox = sandbox_of(task, &level);
	if (!sandbox)
		return 0;
	slot = sandbox->slot;
	walk = bpf_map_lookup_elem(&WALKS, &slot);
	if (!walk)
		return 0;
	// This kernel has nodes of another size.
	if (bpf_core_field_size(((struct xa_node *)0)->slots) != sizeof(walk->slots[0]))
		return 0;
	read_upid(BPF_CORE_READ(task, thread_pid), level, &upid);
	if (!upid.ns || BPF_CORE_READ(upid.ns, ns.inum) != sandbox->pid_ns)
		return 0;
	// The link of an ended sandbox may name a task of this one by now.
	if (__sync_lock_test_and_set(&walk->busy, 1))
		return 0;
	walk->level = level;
	walk->count = 0;
	walk->done = 0;
	walk->end.slot = slot;
	walk->end.next = 0;
	*(volatile u64 *)&walk->own_regs = (u64)bpf_task_pt_regs(task);
	walk->own_stack = (u64)BPF_CORE_READ(task, stack);
	walker.walk = walk;
	walker.output = ctx->meta->seq;
	// The distance is larger if the linked task has ended meanwhile.
	if (*(volatile u64 *)&walk->own_regs - walk->own_stack <= MAX_STACK_BYTES &&
	    !enter_node(walk, 0, (u64)BPF_CORE_READ(upid.ns, idr.idr_rt.xa_head), 0))
		bpf_loop(STEPS, walk_step, &walker, 0);
	if (walk->done)
		bpf_seq_write(ctx->meta->seq, &walk->end, sizeof(walk->end));
	__sync_lock_test_and_set(&walk->busy, 0);
	return 0;
}

#endif
