// Data shared by the programs and the loader. src/ebpf/ mirrors every struct except `walk`. The
// `_Static_assert`s pin the sizes that it expects.
#ifndef TIDEPOOL_RECORDS_H
#define TIDEPOOL_RECORDS_H

// Words of the cache in front of the log, a power of two.
#define SEEN 64

// A registered sandbox: a cell of SANDBOXES, mapped into the loader's memory.
//
// The programs write `full`, `no_space` and all but the first cache line; the loader the rest.
// Counters only grow, so no increment is lost. The loader resets only `rings`, at its claim.
struct sandbox {
	u32 pid_ns; // 0 if the cell is free; written last when it is claimed
	u32 slot;   // never used twice while the programs are loaded
	u32 dev;    // device of the upper, kernel form (major << 20 | minor)
	u32 pad;
	u64 interval; // number of the current interval, which the next reading ends; never 0
	u64 allow; // limit of `logged` until the loader drains LOG
	u64 full;  // the interval that ran out of room: nothing more is logged in it
	u64 no_space; // 1 if a call has found no free block; the programs set it, the loader takes it
	u64 pad1[2];

	u64 logged;      // entries put into LOG
	u64 overflow;    // changes without room in LOG; only the first of an interval counts
	u64 events;      // process events, delivered or lost
	u64 events_lost; // process events that found no room in EVENTS
	u64 calls;       // the `syscalls` set: calls that may have changed files
	u64 last_call;   // the number of the latest such call
	u64 rings;       // the `syscalls` set: asynchronous rings created; they act without calls
	u64 outside;     // changes made by the host

	u64 seen[SEEN]; // recently logged inodes; see log_dirty
};
_Static_assert(sizeof(struct sandbox) == 128 + 8 * SEEN, "mirrored in sandbox_table.rs");

// Words of the cache of inodes outside all uppers, a power of two.
#define KNOWN 1024
// Bits for devices with uppers, a power of two.
#define DEVICES (1 << 15)

// Changes by tasks outside all sandboxes: the one cell of OUTSIDE, mapped into the loader's memory.
struct outside {
	u32 own;           // the loader's process, whose changes are ignored
	u32 dev;           // the device whose inodes `known` has, kernel form; 0 if there is none
	u64 generation;    // of `known`; moves when a file may have come into an upper
	u64 changed;       // time of the last such change in an upper
	u64 beyond;        // changes whose place is unknown
	u64 known[KNOWN];  // {generation, inode}: surely in no upper
	u64 devices[DEVICES / 64]; // a bit for each device with uppers; see device_bit
};
_Static_assert(sizeof(struct outside) == 32 + 8 * KNOWN + DEVICES / 8, "mirrored in host_writes.rs");

// The root of an upper directory.
struct upper {
	u64 ino;
	u32 dev;
	u32 pad;
};
_Static_assert(sizeof(struct upper) == 16, "mirrored in host_writes.rs");

// An entry of LOG.
struct dirty {
	u64 ino;
	u32 slot;
	u32 generation;
	u64 interval;
};
_Static_assert(sizeof(struct dirty) == 24, "mirrored in records.rs");

enum event_kind { EVENT_FORK = 1, EVENT_EXEC = 2, EVENT_EXIT = 3 };

struct event {
	u32 kind;
	u32 slot;
	u32 tid; // in the root pid namespace
	u32 tgid;
	u32 ns_tid; // in the sandbox's pid namespace
	u32 ns_tgid;
	u32 parent_tgid;
	s32 exit_code; // as in task_struct: status << 8 | signal
	u64 start_boottime;
	char comm[16];
	char path[128]; // exec only
};
_Static_assert(sizeof(struct event) == 184, "mirrored in records.rs");

struct task_record {
	u32 tid;
	u32 tgid;
	u32 ns_tid;
	u32 ns_tgid;
	u32 parent_tgid;
	u32 exit_state;
	u32 running; // on a CPU, queued for one, or about to be
	u32 state;   // as in task_struct
	u64 start_boottime;
	u64 sum_exec_runtime;
	u64 nvcsw;
	u64 nivcsw;
	u64 pcount;
	char comm[16];
	// The registers with which it will return to user mode.
	u64 known; // 1 if they were read: only in 64-bit code on x86-64
	u64 orig_ax;
	u64 ax;
	u64 ip;
	u64 sp;
	u64 si;
	u64 dx;
	u64 r10;
	u64 stopping; // a stop signal is pending for its process
};
_Static_assert(sizeof(struct task_record) == 160, "mirrored in records.rs");

// Most tasks in one page of `iter_members`: they fit into the kernel's buffer for an answer, 32
// KiB.
#define MEMBERS 192 // mirrored in members.rs

// Levels of the kernel's table of process numbers. With 64 entries a node they hold 2^24 numbers,
// more than exist.
#define LEVELS 4
#define SLOTS 64

// The end of a page of `iter_members`.
struct page_end {
	u32 slot;
	u32 next; // the process number with which the next page begins, or 0
};

// The position of a walk through that table. It lies in a map, because the verifier of Linux 6.1
// takes the variables of a loop for constants if they lie on the stack.
struct walk {
	u32 from; // the lowest process number of this page; only the loader writes it
	u32 depth;
	u32 level; // of the pid namespace
	u32 count; // tasks found
	u32 done;  // 1 if the walk reached the end of its page
	u32 busy;
	struct page_end end;
	u64 own_stack; // of the linked task
	u64 own_regs;
	u32 at[LEVELS];           // index of the next slot
	u32 base[LEVELS];         // the process number of the first slot
	u32 shift[LEVELS];        // a slot stands for 2^shift numbers
	u64 slots[LEVELS][SLOTS]; // of the current node at each level
	struct task_record record;
};
_Static_assert(sizeof(struct walk) == 2304, "mirrored in members.rs");

// The thaw watch of a sandbox.
struct watch {
	u32 id; // never used twice while the programs are loaded
	u32 pad;
	u64 lost; // tasks that found no room in CALLS
};
_Static_assert(sizeof(struct watch) == 16, "mirrored in syscall_counts.rs");

struct call_key {
	u32 watch;
	u32 tid;
};
_Static_assert(sizeof(struct call_key) == 8, "mirrored in syscall_counts.rs");

struct call {
	s64 nr;
	u64 ip;
	u64 sp;
	u64 si;
	u64 dx;
	u64 r10;
	u64 nvcsw; // voluntary context switches before it
};

// Activity of a task since the watch began. Only the task itself writes it.
struct task_calls {
	u32 count;   // system calls entered
	u32 signals; // signals delivered
	u32 tgid;
	u32 pad;
	struct call first; // the first of them
};
_Static_assert(sizeof(struct task_calls) == 72, "mirrored in syscall_counts.rs");

#endif
