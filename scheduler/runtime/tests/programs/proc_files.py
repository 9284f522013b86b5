import errno
import os
import threading

from prelude import checkpoint, expect, expect_error, fork

end = threading.Event()
living = threading.Thread(target=threading.Event().wait, daemon=True)
ending = threading.Thread(target=end.wait)
living.start()
ending.start()
tid = living.native_id
stat = os.open(f"/proc/self/task/{tid}/stat", os.O_RDONLY)
os.read(stat, 1)
inherited = os.dup2(stat, 50)
direct = os.open(f"/proc/{tid}/status", os.O_RDONLY)
directory = os.open(f"/proc/self/task/{tid}", os.O_RDONLY)
info = os.open(f"/proc/self/fdinfo/{inherited}", os.O_RDONLY)
ended = os.open(f"/proc/self/task/{ending.native_id}/stat", os.O_RDONLY)
end.set()
while os.path.exists(f"/proc/self/task/{ending.native_id}"):
    os.sched_yield()
go_on, let_go = os.pipe()
child = fork(lambda: (os.read(go_on, 1), os.read(stat, 2)))


def describe():
    fds = [stat, inherited, direct, directory, info]
    links = [(os.readlink(f"/proc/self/fd/{fd}"), os.get_inheritable(fd)) for fd in fds]
    return links, os.listdir("/proc/self/fd")


before = describe()

checkpoint()

expect(describe(), before)
os.write(let_go, b".")
expect(os.waitpid(child, 0)[1], 0)
expect(os.lseek(inherited, 0, os.SEEK_CUR), 3)
assert os.pread(stat, 99, 0).startswith(b"%d (" % tid)
assert b"\nPid:\t%d\n" % tid in os.read(direct, 4096)
assert "comm" in os.listdir(directory)
assert os.read(info, 99).startswith(b"pos:\t3\n")
expect_error(errno.ESRCH, os.read, ended, 1)
