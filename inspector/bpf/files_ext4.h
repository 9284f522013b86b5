// File hooks of the `ext4` probe set. All three are necessary.
//
// writeback_mark_inode_dirty misses changes that touch only directory entries. Both *_inode_dirty
// tracepoints miss small extended attributes and inode flags, which only start a journal handle.
#include "inode.h"

// The first argument of each hook is the inode.
FILE_HOOK("writeback_mark_inode_dirty")
int tp_inode_dirty(u64 *ctx)
{
	return handle_dirty((const struct inode *)ctx[0]);
}

FILE_HOOK("ext4_mark_inode_dirty")
int tp_ext4_dirty(u64 *ctx)
{
	return handle_dirty((const struct inode *)ctx[0]);
}

FILE_HOOK("ext4_journal_start_inode")
int tp_ext4_journal(u64 *ctx)
{
	return handle_dirty((const struct inode *)ctx[0]);
}
