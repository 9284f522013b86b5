// The only program in the chaos test's image: `chaos ACTION SLOT VERSION`.
//
// Each run prints the state that it finds as KEY=VERSION lines, and then acts. A content follows
// from the version in its first word, so one wrong byte shows. `plan/model.rs` predicts the lines.
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <err.h>
#include <fcntl.h>
#include <poll.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/ptrace.h>
#include <sys/random.h>
#include <sys/stat.h>
#include <sys/un.h>
#include <sys/wait.h>
#include <unistd.h>

enum { SLOTS = 6, REGION_WORDS = 32 << 10, DAMAGED = -1, TICK_MS = 100, RESTLESS_MS = 20 };
enum { LARGE_REGIONS = 9, PATCH_WORDS = 600, PATCH_DISTANCE = 450000 };
static const char LARGE[] = "/w/large";
static const struct sockaddr_un SERVER = {AF_UNIX, "\0chaos"};
static const char GROUP_NOTE[] = "/dev/shm/group";

struct request {
    char action[16];
    long slot, version;
};

static struct request asked;
static uint64_t content[REGION_WORDS + 1];

static int is(const char *action) { return !strcmp(asked.action, action); }

static long must(long result, const char *what) {
    if (result < 0) err(1, "%s", what);
    return result;
}

static uint64_t next_word(uint64_t word) { return word * 6364136223846793005u + 1442695040888963407u; }

static void fill(uint64_t *words, size_t count, uint64_t version) {
    for (size_t i = 0; i < count; i++, version = next_word(version)) words[i] = version;
}

static long verify(const uint64_t *words, size_t count) {
    for (size_t i = 1; i < count; i++)
        if (words[i] != next_word(words[i - 1])) return DAMAGED;
    return words[0];
}

// Files

static size_t count_words(uint64_t version) {
    static const size_t sizes[] = {1, 5, 90, 500, 512, 1500, 5000, REGION_WORDS};
    return sizes[version % 8];
}

static char *name_file(const char *pattern, long number) {
    char *path;
    must(asprintf(&path, pattern, number / 2, number), "asprintf");
    return path;
}

static char *name_slot(long slot) { return name_file("/w/d%ld/f%ld", slot % SLOTS); }

static long read_version(const char *path) {
    if (access(path, F_OK)) return 0;
    int fd = must(open(path, O_RDONLY), path);
    size_t bytes = must(read(fd, content, sizeof content), path);
    close(fd);
    return bytes == 8 * count_words(content[0]) ? verify(content, bytes / 8) : DAMAGED;
}

static void write_version(const char *path, long version) {
    int fd = must(open(path, O_WRONLY | O_CREAT | O_TRUNC, 0644), path);
    ssize_t bytes = 8 * count_words(version);
    fill(content, bytes / 8, version);
    if (write(fd, content, bytes) != bytes) err(1, "%s", path);
    close(fd);
}

// The large file has a patch for each slot. A capture reads only its changed ranges.
static void write_patch(int fd, long slot, long version) {
    fill(content, PATCH_WORDS, version);
    if (pwrite(fd, content, 8 * PATCH_WORDS, slot * PATCH_DISTANCE) != 8 * PATCH_WORDS) err(1, LARGE);
}

static void patch_large_file(void) {
    int is_new = access(LARGE, F_OK), fd = must(open(LARGE, O_WRONLY | O_CREAT, 0644), LARGE);
    for (long part = 0; is_new && part < LARGE_REGIONS; part++) {
        fill(content, REGION_WORDS, ~part);
        must(write(fd, content, 8 * REGION_WORDS), LARGE);
    }
    for (long slot = 0; is_new && slot < SLOTS; slot++) write_patch(fd, slot, 0);
    write_patch(fd, asked.slot, asked.version);
    close(fd);
}

static long read_patch(long slot) {
    if (access(LARGE, F_OK)) return 0;
    int fd = must(open(LARGE, O_RDONLY), LARGE);
    long bytes = must(pread(fd, content, 8 * PATCH_WORDS, slot * PATCH_DISTANCE), LARGE);
    close(fd);
    return bytes == 8 * PATCH_WORDS ? verify(content, PATCH_WORDS) : DAMAGED;
}

static void append_to_log(void) {
    int fd = must(open("/w/log", O_WRONLY | O_CREAT | O_APPEND, 0644), "/w/log");
    must(write(fd, "x", 1), "/w/log");
    close(fd);
}

static void report_files(void) {
    struct stat found;
    for (long slot = 0; slot < SLOTS; slot++) printf("file%ld=%ld\n", slot, read_version(name_slot(slot)));
    for (long slot = 0; slot < SLOTS; slot++) printf("patch%ld=%ld\n", slot, read_patch(slot));
    printf("log=%ld\n", stat("/w/log", &found) ? 0 : found.st_size);
    printf("upload=%ld\n", stat("/w/upload", &found) ? 0 : found.st_size);
    printf("memory-shm=%ld\n", read_version("/dev/shm/file"));
    printf("ignored=%ld\n", read_version("/w/ignored/file"));
    fflush(stdout);
}

// Memory

// Returns 0 in a child that outlives the command.
static pid_t detach(int kept) {
    pid_t child = must(fork(), "fork");
    if (child) return child;
    setsid();
    for (int fd = 0; fd < 32; fd++)
        if (fd != kept) close(fd);
    return 0;
}

// Tells the outside which instance runs, and how far. No checkpoint covers /out.
static void tick(void) {
    static unsigned long process, count;
    if (!process) must(getrandom(&process, sizeof process, 0), "getrandom");
    char path[80] = "/out/";
    struct stat instance;
    gethostname(path + 5, sizeof path - 5);
    int fd = open(path, O_WRONLY | O_CREAT | O_APPEND, 0644);
    if (!stat("/proc/self/ns/pid", &instance)) dprintf(fd, "%lu %lx %lu\n", instance.st_ino, process, ++count);
    close(fd);
}

static void serve(int listener) {
    uint64_t(*regions)[REGION_WORDS] = malloc(SLOTS * sizeof *regions);
    long writes = 0, is_ticking = 0, rest_ms = getenv("RESTLESS") ? RESTLESS_MS : -1;
    for (long slot = 0; slot < SLOTS; slot++) fill(regions[slot], REGION_WORDS, 0);
    for (;;) {
        if (is_ticking) tick();
        if (poll(&(struct pollfd){listener, POLLIN, 0}, 1, is_ticking ? TICK_MS : rest_ms) < 1)
            continue;
        int client = must(accept(listener, NULL, NULL), "accept");
        must(read(client, &asked, sizeof asked), "read");
        dprintf(client, "memory-writes=%ld\n", writes);
        // Other regions stay untouched, so that a lazy restore goes on owing them.
        for (long slot = 0; slot < SLOTS; slot++)
            if (!is("memory") || slot == asked.slot)
                dprintf(client, "memory%ld=%ld\n", slot, verify(regions[slot], REGION_WORDS));
        if (is("memory")) fill(regions[asked.slot], REGION_WORDS, asked.version), writes++;
        is_ticking = is("tick");
        close(client);
    }
}

static void ask_server(int may_start) {
    int fd = must(socket(AF_UNIX, SOCK_STREAM, 0), "socket");
    if (connect(fd, &SERVER, sizeof SERVER)) {
        if (!may_start) return (void)dprintf(1, "memory-writes=0\n");
        int listener = must(socket(AF_UNIX, SOCK_STREAM, 0), "socket");
        must(bind(listener, &SERVER, sizeof SERVER), "bind");
        must(listen(listener, 4), "listen");
        if (!detach(listener)) serve(listener);
        close(listener);
        must(connect(fd, &SERVER, sizeof SERVER), "connect");
    }
    must(write(fd, &asked, sizeof asked), "write");
    for (long bytes; (bytes = must(read(fd, content, sizeof content), "read"));)
        must(write(1, content, bytes), "write");
}

// Ballast takes the sandbox to a limit, or makes it undumpable, until the next run.

static char *name_ballast(long number) { return name_file("/w/ballast/%ld-%ld", number); }

static void drop_ballast(void) {
    unlink("/dev/shm/ballast");
    for (long number = 0; !unlink(name_ballast(number));) number++;
    long group = read_version(GROUP_NOTE);
    while (group > 1 && !kill(-group, SIGKILL)) usleep(2000);
    unlink(GROUP_NOTE);
}

static void write_until_refused(const char *path) {
    int fd = must(open(path, O_WRONLY | O_CREAT, 0644), path);
    memset(content, 'b', sizeof content);
    while (write(fd, content, 1 << 16) > 0) {}
}

static void fill_memory(void) {
    if (must(fork(), "fork")) return (void)wait(NULL);
    // The kernel kills this child, and the next command gets its memory.
    dprintf(must(open("/proc/self/oom_score_adj", O_WRONLY), "oom_score_adj"), "1000");
    mmap(NULL, 3 << 20, PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_POPULATE, -1, 0);
    write_until_refused("/dev/shm/ballast");
    _exit(0);
}

static void start_group(void) {
    int ready[2];
    must(pipe(ready), "pipe");
    pid_t group = detach(ready[1]), child;
    if (!group) {
        while ((child = fork()) > 0 && is("fill-pids")) {}
        if (child > 0) ptrace(PTRACE_SEIZE, child, 0, 0);
        close(ready[1]);
        for (;;) pause();
    }
    close(ready[1]);
    must(read(ready[0], content, 1), "read");
    write_version(GROUP_NOTE, group);
}

// An agent inside: it repeats its request until a whole response comes. Returns that response.
static char *ask_model(void) {
    char address[16], path[200], body[300], *response = (char *)content;
    const char *url = getenv("MODEL_URL") ?: getenv("OPENAI_BASE_URL");
    int port;
    if (!url || sscanf(url, "http://%15[0-9.]:%d%199s", address, &port, path) != 3) errx(1, "no model");
    struct sockaddr_in proxy = {AF_INET, htons(port), {inet_addr(address)}, {0}};
    int length = sprintf(body,
                         "{\"model\":\"m\",\"messages\":[{\"role\":\"user\",\"content\":\"%ld\"}],"
                         "\"tools\":[{\"type\":\"function\",\"function\":{\"name\":\"bash\"}}]}",
                         asked.version);
    for (;; usleep(100000)) {
        int fd = must(socket(AF_INET, SOCK_STREAM, 0), "socket");
        long got = 0, more;
        if (!connect(fd, &proxy, sizeof proxy))
            dprintf(fd, "POST %s/chat/completions HTTP/1.1\r\nHost: %s\r\nConnection: close\r\n"
                        "Authorization: %s\r\nContent-Length: %d\r\n\r\n%s",
                    path, address, getenv("TOKEN") ?: "none", length, body);
        while ((more = read(fd, response + got, sizeof content - got - 1)) > 0) got += more;
        close(fd);
        if (memmem(response, got, "finish_reason", 13)) return response[got] = 0, response;
    }
}

// Asks the same question several times on purpose, and prints the id of each answer.
static int converse(long steps) {
    signal(SIGPIPE, SIG_IGN);
    while (steps--) printf("%.25s\n", strstr(ask_model(), "chatcmpl-"));
    return 0;
}

// The list of online CPUs is "0" or "0-LAST".
static void count_cpus(const char *expected) {
    if (!expected) return;
    char list[32] = "";
    must(read(must(open("/sys/devices/system/cpu/online", O_RDONLY), "online"), list, sizeof list - 1), "online");
    long count = list[1] == '-' ? atol(list + 2) + 1 : 1;
    if (count != atol(expected)) errx(1, "%ld CPUs are online, and the limit is %s", count, expected);
}

// One write to the outside, never retried. `payment` is the server's address and a path.
static void pay(const char *payment) {
    char address[16], path[64];
    if (!payment || sscanf(payment, "%15s %63s", address, path) != 2) return;
    struct sockaddr_in server = {AF_INET, htons(80), {inet_addr(address)}, {0}};
    int fd = must(socket(AF_INET, SOCK_STREAM, 0), "socket");
    if (!connect(fd, &server, sizeof server))
        dprintf(fd, "POST /%s HTTP/1.1\r\nHost: %s\r\nAuthorization: %s\r\nConnection: close\r\n\r\n", path, address,
                getenv("TOKEN") ?: "none");
    while (read(fd, content, sizeof content) > 0) {}
    close(fd);
}

// Adds the numbers that are typed before a 0. It takes no lock, since a fork never gets its input.
static int add_typed_numbers(void) {
    struct winsize size;
    long sum = 0;
    for (long number; scanf("%ld", &number) == 1 && number;) sum += number;
    must(ioctl(0, TIOCGWINSZ, &size), "the size of the terminal");
    printf("sum %ld on %d columns\n", sum, size.ws_col);
    return 0;
}

// Leaves a process with so many MiB behind. With 0, fails unless that process lives.
static int hog_memory(long mib) {
    FILE *note = fopen("/hog", mib ? "w" : "r");
    int pid, ready[2];
    if (!note) err(1, "/hog");
    if (!mib) return fscanf(note, "%d", &pid) != 1 || kill(pid, 0);
    must(pipe(ready), "pipe");
    if (!(pid = detach(ready[1]))) {
        static uint64_t *volatile held;
        fill(held = malloc(mib << 20), mib << 17, mib);
        for (close(ready[1]);;) pause();
    }
    close(ready[1]);
    must(read(ready[0], content, 1), "read");
    return fprintf(note, "%d", pid) < 0 || fclose(note);
}

static void act(const char *file) {
    int exists = !access(file, F_OK);
    if (is("write")) write_version(file, asked.version);
    else if (is("rewrite") && exists) write_version(file, read_version(file));
    else if (is("patch")) patch_large_file();
    else if (is("touch") && exists) must(utimensat(AT_FDCWD, file, NULL, 0), file);
    else if (is("rename") && exists) must(rename(file, name_slot(asked.slot + 1)), file);
    else if (is("delete") && exists) must(unlink(file), file);
    else if (is("append")) append_to_log();
    else if (is("ignored")) write_version("/w/ignored/file", asked.version);
    else if (is("shm")) write_version("/dev/shm/file", asked.version);
    else if (is("slow")) append_to_log(), usleep(400000), append_to_log();
    else if (is("agent")) append_to_log(), ask_model(), append_to_log();
    else if (is("memory") || is("tick")) ask_server(1);
    else if (is("check")) ask_server(0);
    else if (is("fill-bytes")) write_until_refused(name_ballast(0));
    else if (is("fill-memory")) ask_server(0), fill_memory();
    else if (is("fill-pids") || is("trace")) start_group();
    else if (is("fill-inodes"))
        for (long number = 0; !mknod(name_ballast(number), S_IFREG | 0644, 0);) number++;
}

int main(int argc, char **argv) {
    if (argc == 2 && !strcmp(argv[1], "add")) return add_typed_numbers();
    if (argc == 3 && !strcmp(argv[1], "hog")) return hog_memory(atol(argv[2]));
    if (argc == 3 && !strcmp(argv[1], "converse")) return converse(atol(argv[2]));
    if (argc != 4) errx(2, "usage: chaos ACTION SLOT VERSION | add | hog MIB | converse STEPS");
    snprintf(asked.action, sizeof asked.action, "%s", argv[1]);
    asked.slot = atol(argv[2]) % SLOTS, asked.version = atol(argv[3]);
    signal(SIGPIPE, SIG_IGN);
    // A checkpoint may hold a run that is under way. That one ends first.
    must(flock(must(open("/chaos", O_RDONLY), "/chaos"), LOCK_EX), "flock");
    drop_ballast();
    report_files();
    count_cpus(getenv("CPUS"));
    pay(getenv("PAYMENT"));
    act(name_slot(asked.slot));
}
