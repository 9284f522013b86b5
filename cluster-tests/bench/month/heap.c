// Tells a daemon's heap to heap.py, which preloads this library.
//
// Once a second, it writes the bytes that malloc has handed out to the file that HEAP_FILE names.
// The allocations of C++ are left out: they are the bounded caches and memory tables of RocksDB.

#define _GNU_SOURCE
#include <fcntl.h>
#include <malloc.h>
#include <pthread.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

static atomic_long cxx_bytes;

// Each block has a header of one word.
static long measure_block(void *block) { return block ? (long)malloc_usable_size(block) + 8 : 0; }

static void *count_block(void *block) {
    if (!block) abort();
    cxx_bytes += measure_block(block);
    return block;
}

// These are the operators new and delete. The other forms of libstdc++ call them.
void *_Znwm(size_t size) { return count_block(malloc(size ? size : 1)); }

void *_ZnwmSt11align_val_t(size_t size, size_t alignment) {
    return count_block(memalign(alignment, size ? size : 1));
}

void _ZdlPv(void *block) {
    cxx_bytes -= measure_block(block);
    free(block);
}

void _ZdlPvSt11align_val_t(void *block, size_t alignment) {
    (void)alignment;
    _ZdlPv(block);
}

static void *report_heap(void *file) {
    for (long reading = 1;; reading++) {
        struct mallinfo2 info = mallinfo2();
        char line[64];
        long bytes = (long)(info.uordblks + info.hblkhd) - cxx_bytes;
        int length = snprintf(line, sizeof line, "%20ld %20ld\n", reading, bytes);
        if (pwrite((int)(long)file, line, length, 0) != length) abort();
        sleep(1);
    }
}

__attribute__((constructor)) static void start_reports(void) {
    const char *path = getenv("HEAP_FILE");
    int file = path ? open(path, O_WRONLY | O_CREAT | O_CLOEXEC, 0600) : -1;
    // The daemon's children must not load this library.
    unsetenv("LD_PRELOAD");
    if (file < 0) return;
    sigset_t all, before;
    pthread_t thread;
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before);
    pthread_create(&thread, NULL, report_heap, (void *)(long)file);
    pthread_sigmask(SIG_SETMASK, &before, NULL);
}
