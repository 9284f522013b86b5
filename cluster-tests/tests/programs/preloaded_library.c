// Ends with 0 if it starts and `stat` works. With BARE, it is built without a C library.

#ifdef BARE

#ifdef CALLS_STAT
// Finds the preloaded function, which has no `errno` to set here.
__attribute__((weak)) int stat(const char *, void *);
#endif

__attribute__((force_align_arg_pointer)) void _start(void) {
    int status = 0;
#ifdef CALLS_STAT
    char found[256];
    status = !stat || stat("/", found) != 0 || stat("/missing", found) != -1;
#endif
#ifdef __i386__
    __asm__ volatile("int $0x80" : : "a"(1), "b"(status));
#else
    __asm__ volatile("syscall" : : "a"(60), "D"(status));
#endif
}

#else

#include <errno.h>
#include <sys/stat.h>
#include <unistd.h>

int main(void) {
    struct stat found;
#ifdef USER
    if (geteuid() != USER || getuid() == USER) return 2;
#endif
    return stat("/", &found) != 0 || stat("/missing", &found) != -1 || errno != ENOENT;
}

#endif
