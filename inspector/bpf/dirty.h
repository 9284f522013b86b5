// Logs dirty inodes. docs/design/01-dirty-inodes.md explains why no change is missed. All probe
// sets except `syscalls` use this.
#ifndef TIDEPOOL_DIRTY_H
#define TIDEPOOL_DIRTY_H

// Whether the cache shows an inode as logged in this interval. The cache may have forgotten it.
//
// Hooks check this before the device, because this check is cheaper. An inode of another file
// system with the same number is skipped then, which is right too: it is never logged.
static __always_inline int is_logged(const struct sandbox *sandbox, u64 ino)
{
	u64 interval = *(volatile u64 *)&sandbox->interval;

	return *(volatile u64 *)&sandbox->seen[ino & (SEEN - 1)] == (interval << 32 | (u32)ino) && !(ino >> 32);
}

// Logs an inode on the device of the sandbox's upper, usually once an interval.
//
// The order is log entry, count, cache word, each fully ordered: an inode that is found in the
// cache is surely in the log.
static __always_inline void log_dirty(struct sandbox *sandbox, u64 ino, u32 generation)
{
	u64 interval = *(volatile u64 *)&sandbox->interval;
	u64 word = interval << 32 | (u32)ino;
	volatile u64 *seen = &sandbox->seen[ino & (SEEN - 1)];
	struct dirty *dirty;

	if (sandbox->full == interval)
		return;
	if (sandbox->logged >= sandbox->allow)
		goto full;
	dirty = bpf_ringbuf_reserve(&LOG, sizeof(*dirty), 0);
	if (!dirty)
		goto full;
	dirty->ino = ino;
	dirty->slot = sandbox->slot;
	dirty->generation = generation;
	dirty->interval = interval;
	bpf_ringbuf_submit(dirty, BPF_RB_NO_WAKEUP);
	// An addition that fetches is ordered on every processor; a plain one is not.
	__sync_fetch_and_add(&sandbox->logged, 1);
	// The cache keeps 32 bits of an inode number, so a larger one would alias another inode.
	if (!(ino >> 32))
		*seen = word;
	return;
full:
	__sync_fetch_and_add(&sandbox->overflow, 1);
	// After the count, so that a reading that finds this interval full also finds the overflow.
	*(volatile u64 *)&sandbox->full = interval;
}

#endif
