//! The turns that the fuzzer of touches draws. They work in the directory of `inside/server.py`.

/// One way to act beside the server.
#[derive(Clone, Copy, Debug)]
pub(super) enum Act {
    /// A script, with the server's id in `$pid` and a new number in `$1`.
    Shell(&'static str),
    /// A script that follows [`PYTHON_PRELUDE`].
    Python(&'static str),
    /// The server does this by itself.
    Order(&'static str),
    /// The server looks at files in this way, and a command runs one of [`FLEETING_CHANGES`].
    Poll(&'static str),
    /// The server closes a file of its dump, which a command then changes.
    ChangeClosedFile,
    /// These three come through the API.
    Port,
    Input,
    Signal,
}

use Act::{Order, Poll, Python, Shell};

pub(super) const PYTHON_PRELUDE: &str = "
import os, mmap
from _socket import *
os.chdir('/w')
pid, address = map(int, open('facts').read().split())
def store(path): mmap.mmap(os.open(path, os.O_RDWR), 1)[0] = 1
";

/// Scripts that need no dump.
pub(super) const HARMLESS: &[&str] = &[
    "true",
    "ls -l . | wc -l; id",
    "cat held log /proc/self/status /proc/meminfo >/dev/null",
    "echo $1 >>other",
    "mkdir -p tree; echo >tree/$1",
    "sleep 9 & kill $!; wait",
    "bash -c :",
];

/// Changes that only a server can have seen. The server holds none of these files.
pub(super) const FLEETING_CHANGES: &[&str] = &[
    "echo $1 >/tmp/task; rm /tmp/task",
    "mkdir /tmp/task; rmdir /tmp/task",
    "ln -s $1 /tmp/task; rm /tmp/task",
    "echo $1 >/tmp/setting; echo >/tmp/setting",
];

/// Touches that raise the server's count.
pub(super) const COUNTED: &[Act] = &[
    Python("socket().connect(('127.0.0.1', 8000))"),
    Python("socket(AF_UNIX).connect('unix')"),
    Python("socket(AF_UNIX).connect('\\0abstract')"),
    Python("socket(AF_INET, SOCK_DGRAM).sendto(b'x', ('127.0.0.1', 8000))"),
    Python("socket(AF_UNIX, SOCK_DGRAM).sendto(b'x', 'datagrams')"),
    Shell("kill -USR1 $pid"),
    Shell("kill -USR1 -$pid"),
    Python("import _signal; _signal.pidfd_send_signal(os.pidfd_open(pid), 10)"),
    Shell("printf x >fifo"),
    Shell("printf x >pipe"),
    Shell("printf x >terminal"),
    Python("store('/dev/shm/shared')"),
    Python("store('memfd')"),
    Python("store('nameless')"),
    Python("os.pwrite(os.open(f'/proc/{pid}/mem', os.O_RDWR), b'1', address)"),
    Python(
        "import ctypes as c; l = c.CDLL(None); l.shmat.restype = c.c_void_p\n\
         c.memset(l.shmat(l.shmget(7, 0, 0), None, 0), 1, 1)",
    ),
    Shell("cd outer*/watched; mkdir new; rmdir new"),
    Shell(": >>watched-file"),
    Order("append"),
    Order("create"),
    Order("chmod"),
    Order("store"),
    Order("store-shm"),
    Order("print"),
    Order("send"),
    Order("spawn"),
    Order("lock"),
    Act::Port,
    Act::Input,
    Act::Signal,
];

/// Touches that the server does not notice.
pub(super) const UNCOUNTED: &[Act] = &[
    Shell("echo $1 >>held"),
    Shell("mv outer* outer$1"),
    Shell("echo $1 >/dev/shm/other"),
    Shell("rmdir /dev/shm/dir 2>/dev/null || mkdir /dev/shm/dir"),
    Shell("cat /dev/shm/shared"),
    Python("os.chmod('unix', os.stat('unix').st_mode ^ 1)"),
    Shell("! flock -n lock true"),
    Python("import fcntl; fcntl.fcntl(os.open('lock', 0), fcntl.F_GETLK, bytes(32))"),
    Shell("cat /proc/$pid/stat"),
    Shell("cat /proc/self/../$pid/task/$pid/status"),
    Shell("readlink /proc/$pid/fd/0"),
    Shell("cat /proc/net/tcp"),
    Shell("prlimit --pid $pid --core=0"),
    Python("import ctypes; assert ctypes.CDLL(None).ptrace(0x4206, pid, 0, 0) == 0 # SEIZE"),
    Shell("if [ -e sleeper ]; then kill $(cat sleeper); fi; sleep 1d & echo $! >sleeper"),
    Act::ChangeClosedFile,
    Poll("stat"),
    Poll("access"),
    Poll("readlink"),
    Poll("miss"),
    Poll("read"),
    Poll("list"),
    Poll("fstat"),
    Poll("read-held"),
    Order("list-processes"),
    Order("read-init"),
    Order("probe-init"),
];
