/* A library that shifts the wall clock of one daemon by the days in the file $CLOCK_SHIFT. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <time.h>
#include <unistd.h>

static const char *shift_path;
static int (*read_real_clock)(clockid_t, struct timespec *);

__attribute__((constructor)) static void set_up(void) {
    shift_path = getenv("CLOCK_SHIFT");
    read_real_clock = dlsym(RTLD_NEXT, "clock_gettime");
    /* The daemon's children keep the true time. */
    unsetenv("LD_PRELOAD");
}

static long read_days(void) {
    char text[16] = {0};
    int before = errno, file = open(shift_path, O_RDONLY | O_CLOEXEC);
    if (file >= 0) {
        if (read(file, text, sizeof text - 1) < 0) text[0] = 0;
        close(file);
    }
    errno = before;
    return atol(text);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    if (!read_real_clock) set_up();
    int result = read_real_clock(clock, time);
    if (result == 0 && clock == CLOCK_REALTIME) time->tv_sec += read_days() * 86400;
    return result;
}
