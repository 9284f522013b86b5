// File hooks of the `trampoline` probe set, on the kernel's security and VFS functions.
//
// They see any file system. Overlay calls them for its own inodes and again for those of the upper
// directory; the device tells them apart. The functions are entered before the change is made, so
// an event can be ahead of its change, as with the other sets.
//
// Needs Linux 6.1: before, some of the functions had other arguments. The two hooks for ACLs exist
// from 6.2 on, and the loader leaves them out before.
#include "outside.h"

#define MAY_WRITE 0x2
#define MAY_APPEND 0x8
#define I_DIRTY_TIME (1 << 11)

static __always_inline void log_inode(const struct inode *inode)
{
	struct task_struct *task = bpf_get_current_task_btf();
	struct sandbox *sandbox;
	u32 level;

	if (!inode)
		return;
	sandbox = sandbox_of(task, &level);
	if (!sandbox) {
		log_host_write(task, inode, inode->i_sb->s_dev);
		return;
	}
	if (is_logged(sandbox, inode->i_ino) || inode->i_sb->s_dev != sandbox->dev)
		return;
	log_dirty(sandbox, inode->i_ino, inode->i_generation);
}

#define ENTRY(function) SEC("fentry/" #function) int function(u64 *ctx)
#define INODE(n) log_inode((const struct inode *)ctx[n])
// The inode of a name. A name that is about to be created has none yet.
#define DENTRY(n) log_inode(((const struct dentry *)ctx[n])->d_inode)
#define FILE(n) log_inode(((const struct file *)ctx[n])->f_inode)

// Names.
ENTRY(security_inode_create) { INODE(0); return 0; }
ENTRY(security_inode_symlink) { INODE(0); return 0; }
ENTRY(security_inode_mkdir) { INODE(0); return 0; }
ENTRY(security_inode_mknod) { INODE(0); return 0; }
ENTRY(security_inode_rmdir) { INODE(0); return 0; }
ENTRY(security_inode_unlink) { INODE(0); DENTRY(1); return 0; }
ENTRY(security_inode_link) { DENTRY(0); INODE(1); return 0; }
ENTRY(security_inode_rename) { INODE(0); DENTRY(1); INODE(2); DENTRY(3); return 0; }

// A new inode gets its first name. File systems use one of these two; a look-up uses neither.
ENTRY(d_instantiate) { INODE(1); return 0; }
ENTRY(d_instantiate_new) { INODE(1); return 0; }

// Attributes, truncation.
ENTRY(security_inode_setattr) { DENTRY(1); return 0; }
ENTRY(security_inode_setxattr) { DENTRY(1); return 0; }
ENTRY(security_inode_removexattr) { DENTRY(1); return 0; }
ENTRY(security_inode_set_acl) { DENTRY(1); return 0; }
ENTRY(security_inode_remove_acl) { DENTRY(1); return 0; }
ENTRY(vfs_fileattr_set) { DENTRY(1); return 0; }

// Contents. Every way of writing asks for permission. A store to a mapping updates the times when
// it first makes a page writable, and every page that becomes dirty marks its inode.
ENTRY(security_file_permission)
{
	if (ctx[1] & (MAY_WRITE | MAY_APPEND))
		FILE(0);
	return 0;
}
ENTRY(file_update_time) { FILE(0); return 0; }
ENTRY(__mark_inode_dirty)
{
	// Skip pure timestamp updates: they come from a read, or a hook above saw the change.
	// Only `lazytime` mounts flag them as I_DIRTY_TIME alone; on others they are logged.
	if ((u32)ctx[1] != I_DIRTY_TIME)
		INODE(0);
	return 0;
}
