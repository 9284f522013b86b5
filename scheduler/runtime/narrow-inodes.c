// The library that every dynamically linked i386 program of a sandbox preloads. The image's files
// have inode numbers of 64 bits, for which the functions without large-file support fail with
// EOVERFLOW. These replacements fold the numbers. See docs/design/49-file-identity.md.
//
// `build.rs` compiles this file. It is C without headers, which needs no toolchain for i386.

typedef unsigned short u16;
typedef unsigned int u32;
typedef unsigned long long u64;

enum { EBADF = 9, ENOMEM = 12, EOVERFLOW = 75 };
enum { AT_FDCWD = -100, AT_SYMLINK_NOFOLLOW = 0x100, AT_EMPTY_PATH = 0x1000 };
enum { SYS_FSTATAT64 = 300, GLOB_ALTDIRFUNC = 1 << 9, MAX_SIZE = 0x7fffffff };

struct identity { u64 device; u32 unused, inode, mode, links, user, group; u64 special; u32 gap; };
struct times { u32 words[6]; };
struct stat { struct identity id; u32 size, block_size, blocks; struct times times; u64 unused; };
struct stat64 {
    struct identity id; u64 size; u32 block_size; u64 blocks; struct times times; u64 inode;
};
struct dirent { u32 inode, offset; u16 length; char kind, name[256]; };
struct dirent64 { u64 inode, offset; u16 length; char kind, name[256]; };
struct glob {
    u32 results[4];
    void *closedir;
    void *(*readdir)(void *);
    void *opendir;
    int (*lstat)(const char *, void *), (*stat)(const char *, void *);
};
_Static_assert(sizeof(struct stat) == 88 && sizeof(struct stat64) == 96, "the layouts of glibc");

// The references are weak, so that this library also loads into programs without a C library.
#define IMPORTED __attribute__((weak))
IMPORTED int *__errno_location(void);
IMPORTED long syscall(long, ...);
IMPORTED void *malloc(u32), *realloc(void *, u32), *memcpy(void *, const void *, u32), free(void *);
IMPORTED char *strcpy(char *, const char *);
IMPORTED void qsort(void *, u32, u32, void *);
IMPORTED void *opendir(const char *);
IMPORTED int closedir(void *), readdir64_r(void *, struct dirent64 *, struct dirent64 **);
IMPORTED struct dirent64 *readdir64(void *);
IMPORTED int ftw64(const char *, void *, int), nftw64(const char *, void *, int, int);
IMPORTED int glob64(const char *, int, void *, struct glob *);

static int fail(int error) {
    *__errno_location() = error;
    return -1;
}

// The numbers of the sandbox's own files and the low parts of the image's both have under 32 bits.
static u32 fold_inode(u64 inode) { return inode >> 32 ? (u32)inode | 1u << 31 : (u32)inode; }

static void narrow_stat(const struct stat64 *wide, struct stat *to) {
    *to = (struct stat){wide->id, wide->size, wide->block_size, wide->blocks, wide->times, 0};
    to->id.inode = fold_inode(wide->inode);
}

static int stat_at(int dir, const char *path, struct stat *to, int flags) {
    struct stat64 wide;
    if (syscall(SYS_FSTATAT64, dir, path, &wide, flags)) return -1;
    if (wide.size > MAX_SIZE) return fail(EOVERFLOW);
    narrow_stat(&wide, to);
    return 0;
}

int fstatat(int dir, const char *path, struct stat *to, int flags) {
    return stat_at(dir, path, to, flags);
}
int stat(const char *path, struct stat *to) { return stat_at(AT_FDCWD, path, to, 0); }
int lstat(const char *path, struct stat *to) {
    return stat_at(AT_FDCWD, path, to, AT_SYMLINK_NOFOLLOW);
}
int fstat(int fd, struct stat *to) {
    return fd < 0 ? fail(EBADF) : stat_at(fd, "", to, AT_EMPTY_PATH);
}

// Programs that were linked before glibc 2.33 call these.
int __xstat(int version, const char *path, struct stat *to) { return stat(path, to); }
int __lxstat(int version, const char *path, struct stat *to) { return lstat(path, to); }
int __fxstat(int version, int fd, struct stat *to) { return fstat(fd, to); }
int __fxstatat(int version, int dir, const char *path, struct stat *to, int flags) {
    return stat_at(dir, path, to, flags);
}

// Converts in place: both structures are equal from their length on.
static struct dirent *narrow_entry(struct dirent64 *wide) {
    if (!wide) return 0;
    u32 inode = fold_inode(wide->inode), offset = wide->offset;
    struct dirent *entry = (struct dirent *)&wide->offset;
    entry->inode = inode;
    entry->offset = offset;
    entry->length -= sizeof wide->inode;
    return entry;
}

struct dirent *readdir(void *dir) { return narrow_entry(readdir64(dir)); }

int readdir_r(void *dir, struct dirent *to, struct dirent **result) {
    struct dirent64 buffer, *wide = 0;
    int error = readdir64_r(dir, &buffer, &wide);
    struct dirent *entry = narrow_entry(wide);
    *result = entry ? memcpy(to, entry, __builtin_offsetof(struct dirent, name)) : 0;
    if (entry) strcpy(to->name, entry->name);
    return error;
}

int scandir(const char *path, struct dirent ***list, int (*wants)(struct dirent *), void *order) {
    void *dir = opendir(path);
    if (!dir) return -1;
    struct dirent **all = 0, *entry;
    int count = 0, *error = __errno_location(), before = *error;
    while (*error = 0, entry = readdir(dir)) {
        if (wants && !wants(entry)) continue;
        struct dirent **longer = realloc(all, (count + 1) * sizeof *all);
        if (longer) all = longer;
        if (!longer || !(all[count] = malloc(entry->length))) {
            *error = ENOMEM;
            break;
        }
        memcpy(all[count++], entry, entry->length);
    }
    int failure = *error;
    closedir(dir);
    if (failure) {
        while (count) free(all[--count]);
        free(all);
        return fail(failure);
    }
    if (order && count) qsort(all, count, sizeof *all, order);
    *list = all;
    *error = before;
    return count;
}

// The function of the innermost walk. That of `ftw` ignores its last argument.
typedef int (*visitor)(const char *, struct stat *, int, void *);
static __thread visitor own_visitor;

static int visit_for_nftw(const char *path, struct stat64 *wide, int kind, void *place) {
    struct stat status;
    visitor visit = own_visitor;
    narrow_stat(wide, &status);
    enum { FTW_F = 0 };
    if (kind == FTW_F && wide->size > MAX_SIZE) return fail(EOVERFLOW);
    int result = visit(path, &status, kind, place);
    own_visitor = visit;
    return result;
}

static int visit_for_ftw(const char *path, struct stat64 *wide, int kind) {
    return visit_for_nftw(path, wide, kind, 0);
}

int nftw(const char *path, visitor visit, int descriptors, int flags) {
    own_visitor = visit;
    return nftw64(path, visit_for_nftw, descriptors, flags);
}

int ftw(const char *path, visitor visit, int descriptors) {
    own_visitor = visit;
    return ftw64(path, visit_for_ftw, descriptors);
}

// The program's own functions for the innermost `glob`, which reads only names and modes from them.
static __thread struct globbing { struct glob own; struct dirent64 entry; } *globbing;

static void *read_for_glob(void *dir) {
    struct dirent *entry = globbing->own.readdir(dir);
    if (!entry) return 0;
    globbing->entry.inode = entry->inode;
    globbing->entry.kind = entry->kind;
    strcpy(globbing->entry.name, entry->name);
    return &globbing->entry;
}

int glob(const char *pattern, int flags, void *on_error, struct glob *found) {
    if (!(flags & GLOB_ALTDIRFUNC)) return glob64(pattern, flags, on_error, found);
    struct globbing inner = {*found}, *outer = globbing;
    globbing = &inner;
    // Its `stat` functions can stay: both structures have the mode at one place.
    found->readdir = read_for_glob;
    int result = glob64(pattern, flags, on_error, found);
    found->readdir = inner.own.readdir;
    globbing = outer;
    return result;
}
