// Handles the inode of a tracepoint, for the `ctime` and `ext4` probe sets.
#ifndef TIDEPOOL_INODE_H
#define TIDEPOOL_INODE_H

#include "outside.h"

// DIRECT (see effects.bpf.c): typed tracepoints allow plain loads. Raw ones need a helper to read.
#if DIRECT
#define FILE_HOOK(tracepoint) SEC("tp_btf/" tracepoint)
#define GET(inode, field) ((inode)->field)
#define DEVICE(inode) ((inode)->i_sb->s_dev)
#else
#define FILE_HOOK(tracepoint) SEC("raw_tracepoint/" tracepoint)
#define GET(inode, field) BPF_CORE_READ(inode, field)
#define DEVICE(inode) BPF_CORE_READ(inode, i_sb, s_dev)
#endif

static __always_inline int handle_dirty(const struct inode *inode)
{
	struct task_struct *task = bpf_get_current_task_btf();
	struct sandbox *sandbox;
	u32 level;
	u64 ino;

	sandbox = sandbox_of(task, &level);
	if (!sandbox) {
		log_host_write(task, inode, DEVICE(inode));
		return 0;
	}
	ino = GET(inode, i_ino);
	// The cache ignores the generation, so a reused number keeps its first entry: the capture
	// reads whichever file has it by then. Only a cross-check uses the logged generation.
	if (is_logged(sandbox, ino))
		return 0;
	if (DEVICE(inode) != sandbox->dev)
		return 0; // a pipe, procfs, the overlay itself, or another mount
	log_dirty(sandbox, ino, GET(inode, i_generation));
	return 0;
}

#endif
