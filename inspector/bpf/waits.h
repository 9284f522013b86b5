// The ends of timed waits that a freeze or a tracer has interrupted. The kernel forgets most of them
// when the call returns. See docs/design/39-interrupted-calls.md.
#ifndef TIDEPOOL_WAITS_H
#define TIDEPOOL_WAITS_H

// TIF_SIGPENDING as a mask. The loader sets it, because its bit depends on the kernel's version.
volatile const u64 SIGNAL_PENDING = 0;

// The timer of an interrupted wait.
struct wait_timer {
	u64 ip;
	u64 sp;
	u64 end_ns; // on the monotonic clock
	u64 ticks;  // to be added to `end_ns`
};

// The output of `iter_wait`.
struct wait_record {
	u64 tid;
	u64 running;
	u64 is_64_bit;
	u64 orig_ax;
	u64 ax;
	u64 dx;
	u64 monotonic_ns;
	u64 boottime_ns;
	u64 restart[4]; // the union of `restart_block`
	struct wait_timer timer;
};
_Static_assert(sizeof(struct wait_record) == 128, "mirrored in waits.rs");

struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, 16384);
	__type(key, u32);
	__type(value, struct wait_timer);
} TIMERS SEC(".maps");

// The registers of the current task, if this timer limits a wait of it that is being interrupted.
// Only such timers lie on a task's stack.
static __always_inline struct pt_regs *find_interrupted(struct task_struct *task, u64 timer)
{
	struct pt_regs *regs;

	if (!(task->thread_info.flags & SIGNAL_PENDING))
		return 0;
	regs = (struct pt_regs *)bpf_task_pt_regs(task);
	if (timer < (u64)BPF_CORE_READ(task, stack) || timer >= (u64)regs)
		return 0;
	return regs;
}

static __always_inline void note_timer(struct task_struct *task, struct pt_regs *regs, u64 end_ns,
				       u64 ticks)
{
	struct wait_timer timer = {.end_ns = end_ns, .ticks = ticks};
	u32 tid = task->pid;

	if (!bpf_core_field_exists(regs->orig_ax))
		return;
	timer.ip = regs->ip;
	timer.sp = regs->sp;
	bpf_map_update_elem(&TIMERS, &tid, &timer, BPF_ANY);
}

SEC("raw_tracepoint/hrtimer_cancel")
int tp_fine_timer(struct bpf_raw_tracepoint_args *ctx)
{
	struct task_struct *task = bpf_get_current_task_btf();
	struct hrtimer *timer = (struct hrtimer *)ctx->args[0];
	struct pt_regs *regs = find_interrupted(task, (u64)timer);

	if (regs)
		note_timer(task, regs, BPF_CORE_READ(timer, _softexpires), 0);
	return 0;
}

SEC("raw_tracepoint/timer_cancel")
int tp_coarse_timer(struct bpf_raw_tracepoint_args *ctx)
{
	struct task_struct *task = bpf_get_current_task_btf();
	struct timer_list *timer = (struct timer_list *)ctx->args[0];
	struct pt_regs *regs = find_interrupted(task, (u64)timer);
	s64 ticks;

	if (!regs)
		return 0;
	// The kernel, too, waits until the end of the last tick.
	ticks = BPF_CORE_READ(timer, expires) - bpf_jiffies64() + 1;
	note_timer(task, regs, bpf_ktime_get_ns(), ticks > 0 ? ticks : 0);
	return 0;
}

// A handler ends the wait for good. Its timer must not be taken for that of the next one.
SEC("raw_tracepoint/signal_deliver")
int tp_wait_over(struct bpf_raw_tracepoint_args *ctx)
{
	u32 tid = bpf_get_current_pid_tgid();

	bpf_map_delete_elem(&TIMERS, &tid);
	return 0;
}

SEC("iter/task")
int iter_wait(struct bpf_iter__task *ctx)
{
	struct task_struct *task = ctx->task;
	struct wait_record record = {};
	struct wait_timer *timer;
	struct pt_regs *regs;
	u32 tid;

	if (!task || !bpf_core_field_exists(((struct pt_regs *)0)->orig_ax))
		return 0;
	regs = (struct pt_regs *)bpf_task_pt_regs(task);
	record.tid = tid = task->pid;
	record.running = task->__state == 0;
	record.is_64_bit = regs->cs == USER_CS_64;
	record.orig_ax = regs->orig_ax;
	record.ax = regs->ax;
	record.dx = regs->dx;
	record.monotonic_ns = bpf_ktime_get_ns();
	record.boottime_ns = bpf_ktime_get_boot_ns();
	bpf_core_read(record.restart, sizeof(record.restart), &task->restart_block.futex);
	timer = bpf_map_lookup_elem(&TIMERS, &tid);
	// `cx` has the address behind the call, also if `ip` was turned back for a restart.
	if (timer && timer->ip == regs->cx && timer->sp == regs->sp)
		record.timer = *timer;
	bpf_seq_write(ctx->meta->seq, &record, sizeof(record));
	return 0;
}

#endif
