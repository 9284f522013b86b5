// The process that the checkpoint benchmark dumps, restores and forks, and its client.
//
//   serve PAGES          fills a heap with random bytes and answers requests at 127.0.0.1:7000
//   ask REQUEST          sends a request and prints the response
//   random BYTES SEED    writes random bytes to stdout
//   true                 prints "ok"
//
// The requests are "write PAGES", "count" and "verify". Each response is one line: the number of
// pages written so far, and the microseconds that the request took.

#include <arpa/inet.h>
#include <err.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

enum { PORT = 7000, WORDS = 512, LINE = 128 };
// A prime above every number of pages, so its multiples visit all pages. It is near 2^32 divided by
// the golden ratio, so they are scattered also where that number is a power of two.
static const uint64_t STRIDE = 2654435761;

typedef uint64_t Page[WORDS];

static Page *heap;
static uint64_t pages, written;
// The content of each page follows from its seed, so that "verify" can tell a wrong one.
static uint64_t *seeds;
static uint64_t next_seed;

static void fill_page(Page page, uint64_t seed) {
    for (uint64_t i = 0; i < WORDS; i++) {
        uint64_t x = (seed * WORDS + i + 1) * 0x9e3779b97f4a7c15;
        x = (x ^ x >> 32) * 0xd6e8feb86659fd93;
        x = (x ^ x >> 32) * 0xd6e8feb86659fd93;
        page[i] = x ^ x >> 32;
    }
}

static void write_page(uint64_t number) {
    seeds[number] = next_seed++;
    fill_page(heap[number], seeds[number]);
}

static int is_intact(uint64_t number) {
    Page expected;
    fill_page(expected, seeds[number]);
    return memcmp(expected, heap[number], sizeof expected) == 0;
}

static uint64_t read_clock_us(clockid_t clock) {
    struct timespec now;
    clock_gettime(clock, &now);
    return now.tv_sec * UINT64_C(1000000) + now.tv_nsec / 1000;
}

// Returns whether the request was valid and found the heap as it should be.
static int carry_out(const char *request) {
    uint64_t count;
    if (sscanf(request, "write %" SCNu64, &count) == 1) {
        while (count--) write_page(written++ * STRIDE % pages);
        return 1;
    }
    if (strcmp(request, "count\n") == 0) return is_intact(written * STRIDE % pages);
    if (strcmp(request, "verify\n") != 0) return 0;
    for (uint64_t number = 0; number < pages; number++)
        if (!is_intact(number)) return 0;
    return 1;
}

static void read_line(int connection, char line[LINE]) {
    memset(line, 0, LINE);
    for (ssize_t have = 0, got; have < LINE - 1 && !strchr(line, '\n'); have += got)
        if ((got = read(connection, line + have, LINE - 1 - have)) <= 0) return;
}

static struct sockaddr_in make_address(void) {
    return (struct sockaddr_in){
        .sin_family = AF_INET, .sin_port = htons(PORT), .sin_addr = {htonl(INADDR_LOOPBACK)}};
}

static int serve(void) {
    int flags = MAP_PRIVATE | MAP_ANONYMOUS;
    heap = mmap(NULL, pages * sizeof(Page), PROT_READ | PROT_WRITE, flags, -1, 0);
    seeds = calloc(pages, sizeof *seeds);
    if (heap == MAP_FAILED || !seeds) err(1, "cannot allocate %" PRIu64 " pages", pages);
    // No two heaps share a page, so the store can leave none out.
    next_seed = read_clock_us(CLOCK_REALTIME) * 16;
    for (uint64_t number = 0; number < pages; number++) write_page(number);

    struct sockaddr_in address = make_address();
    int listener = socket(AF_INET, SOCK_STREAM, 0), on = 1;
    setsockopt(listener, SOL_SOCKET, SO_REUSEADDR, &on, sizeof on);
    if (bind(listener, (struct sockaddr *)&address, sizeof address) || listen(listener, 8))
        err(1, "cannot listen");
    // Under plain runc, this process is the container.
    if (getpid() != 1 && daemon(0, 0)) err(1, "cannot go to the background");
    for (;;) {
        int connection = accept(listener, NULL, NULL);
        if (connection < 0) continue;
        char request[LINE];
        read_line(connection, request);
        uint64_t began = read_clock_us(CLOCK_MONOTONIC);
        if (carry_out(request)) {
            uint64_t took = read_clock_us(CLOCK_MONOTONIC) - began;
            dprintf(connection, "%" PRIu64 " %" PRIu64 "\n", written, took);
        } else {
            dprintf(connection, "wrong memory, or an unknown request\n");
        }
        close(connection);
    }
}

static int ask(const char *request) {
    struct sockaddr_in address = make_address();
    int connection = socket(AF_INET, SOCK_STREAM, 0);
    if (connect(connection, (struct sockaddr *)&address, sizeof address)) err(1, "cannot connect");
    dprintf(connection, "%s\n", request);
    char response[LINE];
    read_line(connection, response);
    fputs(response, stdout);
    return !(response[0] >= '0' && response[0] <= '9');
}

static int print_random(uint64_t bytes, uint64_t seed) {
    for (Page page; bytes > 0;) {
        size_t size = bytes < sizeof page ? bytes : sizeof page;
        fill_page(page, seed++);
        if (fwrite(page, size, 1, stdout) != 1) err(1, "cannot write");
        bytes -= size;
    }
    return fflush(stdout) != 0;
}

int main(int argc, char **argv) {
    if (argc == 2 && strcmp(argv[1], "true") == 0) return puts("ok") < 0;
    if (argc == 3 && strcmp(argv[1], "ask") == 0) return ask(argv[2]);
    if (argc == 3 && strcmp(argv[1], "serve") == 0 && (pages = strtoull(argv[2], NULL, 10)))
        return serve();
    if (argc == 4 && strcmp(argv[1], "random") == 0)
        return print_random(strtoull(argv[2], NULL, 10), strtoull(argv[3], NULL, 10));
    errx(2, "usage: workload serve PAGES | ask REQUEST | random BYTES SEED | true");
}
