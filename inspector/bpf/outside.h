// Finds changes that the host makes to a sandbox's upper directory, also through /proc/PID/root.
// inode.h and files_trampoline.h call log_host_write.
//
// A task in no sandbox changed an inode. Its names lead up through their directories to the root of
// an upper or of the file system. Inodes that are surely in no upper are remembered, since hosts
// write a lot. docs/design/03-changes-from-the-host.md explains why this memory is never wrong.
#ifndef TIDEPOOL_OUTSIDE_H
#define TIDEPOOL_OUTSIDE_H

#include "dirty.h"

// The most names of one file that are followed. Some hosts have files with hundreds of links.
#define NAMES 16
// The most directories above a file. The place of a deeper one counts as unknown.
#define DEPTH 48

// Nothing is remembered for two seconds after a change in an upper. This is far longer than the
// time from the change of a directory to the end of its system call.
#define QUIET_TIME 2000000000ull

// Results of find_owner that are not the number of a cell.
enum owner {
	NO_UPPER = -1,     // surely in no upper
	NO_UPPER_NOW = -2, // in none so far, but it may have other names: not to be remembered
	UNKNOWN = -3,      // not found within the limits
};

// The next two functions are global, so the verifier checks each once instead of at every call and
// in every round of a loop. A global function cannot take kernel pointers, only their addresses.

// Finds the upper above one name: its cell, NO_UPPER or UNKNOWN.
__noinline int find_upper_above(u64 dentry_address, u32 dev)
{
	const struct dentry *dentry = (const struct dentry *)dentry_address;
	const struct dentry *parent;
	struct upper key = { .dev = dev };
	u32 *found;

	for (u32 i = 0; i < DEPTH; i++) {
		key.ino = BPF_CORE_READ(dentry, d_inode, i_ino);
		found = bpf_map_lookup_elem(&UPPERS, &key);
		if (found)
			return *found & (CELLS - 1);
		parent = BPF_CORE_READ(dentry, d_parent);
		if (parent == dentry)
			return NO_UPPER;
		dentry = parent;
	}
	return UNKNOWN;
}

// Finds the upper of an inode through at most `NAMES` of its names: its cell, or an `enum owner`.
__noinline int find_owner(u64 inode_address, u32 dev)
{
	const struct inode *inode = (const struct inode *)inode_address;
	const void *alias;
	int at, unknown = 0;
	u32 names, offset;

	if (bpf_core_field_exists(((struct dentry *)0)->d_u.d_alias))
		offset = bpf_core_field_offset(struct dentry, d_u.d_alias);
	else if (bpf_core_field_exists(((struct dentry___unnamed *)0)->d_alias))
		offset = bpf_core_field_offset(struct dentry___unnamed, d_alias);
	else
		return UNKNOWN;
	alias = BPF_CORE_READ(inode, i_dentry.first);
	for (names = 0; names < NAMES && alias; names++) {
		at = find_upper_above((u64)alias - offset, dev);
		if (at >= 0)
			return at;
		if (at == UNKNOWN)
			unknown = 1;
		alias = BPF_CORE_READ((const struct hlist_node *)alias, next);
	}
	if (unknown)
		return UNKNOWN;
	if (names != 1)
		return NO_UPPER_NOW;
	if ((BPF_CORE_READ(inode, i_mode) & S_IFMT) != S_IFDIR && BPF_CORE_READ(inode, i_nlink) > 1)
		return NO_UPPER_NOW;
	return NO_UPPER;
}

// The bit of a device in `devices`. A shared bit only costs needless searches.
static __always_inline u32 device_bit(u32 dev)
{
	u32 bit = (dev & 0xfff) | (dev >> 20 & 7) << 12;

	// The verifier of Linux 6.1 loses the bound at the `|`. The barrier keeps the mask in the code.
	asm volatile("" : "+r"(bit));
	return bit & 0x7fff;
}

// The address of a kernel object as a number. After a cast, the verifier would still see a pointer.
static __always_inline u64 address_of(const void *object)
{
	u64 address = 0;

	bpf_probe_read_kernel(&address, sizeof(address), &object);
	return address;
}

static __always_inline void log_host_write(struct task_struct *task, const struct inode *inode, u32 dev)
{
	struct sandbox *sandbox;
	struct outside *outside;
	u32 key = 0, bit = device_bit(dev);
	u64 ino, word, now;
	int at, is_known_dev;

	if (task->flags & PF_KTHREAD)
		return;
	outside = bpf_map_lookup_elem(&OUTSIDE, &key);
	if (!outside)
		return;
	if (!(*(volatile u64 *)&outside->devices[bit / 64] >> (bit & 63) & 1))
		return;
	if (task->tgid == outside->own)
		return;
	ino = BPF_CORE_READ(inode, i_ino);
	// Read the device before the generation: a change of device starts a new generation.
	is_known_dev = *(volatile u32 *)&outside->dev == dev;
	// Before the search: if an upper changes meanwhile, the word is out of date.
	word = *(volatile u64 *)&outside->generation << 32 | (u32)ino;
	if (is_known_dev && *(volatile u64 *)&outside->known[ino & (KNOWN - 1)] == word && !(ino >> 32))
		return;
	at = find_owner(address_of(inode), dev);
	now = bpf_ktime_get_ns();
	switch (at) {
	case NO_UPPER:
		if (!(ino >> 32) && now - *(volatile u64 *)&outside->changed > QUIET_TIME &&
		    *(volatile u32 *)&outside->dev == dev)
			*(volatile u64 *)&outside->known[ino & (KNOWN - 1)] = word;
		return;
	case NO_UPPER_NOW:
		return;
	case UNKNOWN:
		__sync_fetch_and_add(&outside->beyond, 1);
		return;
	}
	// The inode is in an upper, and `at` is the cell of its sandbox.
	*(volatile u64 *)&outside->changed = now;
	__sync_fetch_and_add(&outside->generation, 1);
	key = at;
	sandbox = bpf_map_lookup_elem(&SANDBOXES, &key);
	if (!sandbox || !sandbox->pid_ns || sandbox->dev != dev)
		return;
	// Before the entry, so that a reading that has the entry also has its reason.
	__sync_fetch_and_add(&sandbox->outside, 1);
	if (!is_logged(sandbox, ino))
		log_dirty(sandbox, ino, BPF_CORE_READ(inode, i_generation));
}

#endif
