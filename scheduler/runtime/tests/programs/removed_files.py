import errno
import fcntl
import mmap
import os

from prelude import checkpoint, expect, expect_error

# A file of the image, opened twice and mapped.
first, second = (os.open("/etc/group", os.O_RDWR) for _ in range(2))
mapping = mmap.mmap(second, 8)
fcntl.flock(first, fcntl.LOCK_EX)
os.unlink("/etc/group")

checkpoint()

os.pwrite(first, b"shared", 0)
expect((os.pread(second, 6, 0), mapping[:6]), (b"shared", b"shared"))
expect_error(errno.EAGAIN, fcntl.flock, second, fcntl.LOCK_EX | fcntl.LOCK_NB)
