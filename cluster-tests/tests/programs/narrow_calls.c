// Leaves 32-bit processes in the middle of transfers. Built with -m32, without a C library.

enum { EXIT = 1, FORK = 2, CLOSE = 6, SOCKETCALL = 102, WRITEV = 146, POLL = 168 };
enum { SENDMMSG = 345, SOCKETPAIR = 360, SOCKETCALL_SENDMSG = 16 };

static char bytes[4 << 20];
static int ends[2];

static long call(long number, long a, long b, long c, long d) {
    __asm__ volatile("int $0x80" : "+a"(number) : "b"(a), "c"(b), "d"(c), "S"(d) : "memory");
    return number;
}

// Returns 1 in a new child, and 0 in the parent once that child has written to `ends[1]`.
static int fork_writer(void) {
    call(SOCKETPAIR, 1, 1, 0, (long)ends);
    if (call(FORK, 0, 0, 0, 0) == 0) return 1;
    int readable[] = {ends[0], 1};
    while (call(POLL, (long)readable, 1, -1, 0) != 1) continue;
    return 0;
}

void _start(void) {
    long vector[] = {(long)bytes, 1, (long)bytes, sizeof bytes};
    long message[] = {0, 0, (long)vector, 2, 0, 0, 0, 0};
    for (int fd = 0; fd < 3; fd++) call(CLOSE, fd, 0, 0, 0);
    if (fork_writer()) {
        call(WRITEV, ends[1], (long)vector, 2, 0);
    } else if (fork_writer()) {
        call(SENDMMSG, ends[1], (long)message, 1, 0);
    } else if (fork_writer()) {
        long arguments[] = {ends[1], (long)message, 0};
        call(SOCKETCALL, SOCKETCALL_SENDMSG, (long)arguments, 0, 0);
    }
    call(EXIT, 0, 0, 0, 0);
}
