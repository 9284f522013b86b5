// Prints what the functions without large-file support see of the image. Built with -m32.
#define _GNU_SOURCE
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <ftw.h>
#include <glob.h>
#include <stdio.h>
#include <sys/stat.h>

#define TOP "/usr/share/base-files"
#define SHOW(value) printf("%s = %ld\n", #value, (long)(value))

static long bytes;

static int visit(const char *path, const struct stat *status, int kind) {
    bytes += kind == FTW_F ? status->st_size : 1;
    return 0;
}

static int visit_at(const char *path, const struct stat *status, int kind, struct FTW *place) {
    bytes += place->level;
    return visit(path, status, kind);
}

int main(void) {
    struct stat one, other;
    SHOW(stat(TOP "/motd", &one) ?: one.st_size + one.st_mode + one.st_mtime);
    SHOW(fstat(open(TOP "/motd", O_RDONLY), &other) ?: other.st_ino == one.st_ino);
    SHOW(lstat("/bin/sh", &other) ?: S_ISLNK(other.st_mode) && other.st_ino != one.st_ino);
    SHOW(stat("/absent", &one) ? errno : 0);
    SHOW(stat("/root/huge", &one) ? errno : 0);
    DIR *dir = opendir(TOP);
    struct dirent *entry, own, **list;
    int agreeing = 0, listed = 0;
    while ((entry = readdir(dir)))
        agreeing += entry->d_type == DT_REG && !fstatat(dirfd(dir), entry->d_name, &one, 0) &&
                    one.st_ino == entry->d_ino;
    for (rewinddir(dir); !readdir_r(dir, &own, &entry) && entry;) listed += own.d_name[0];
    SHOW(agreeing);
    SHOW(listed);
    for (int left = scandir(TOP, &list, NULL, alphasort); left > 0;) puts(list[--left]->d_name);
    SHOW(ftw(TOP, visit, 4) ?: bytes);
    SHOW(nftw(TOP, visit_at, 4, FTW_PHYS) ?: bytes);
    glob_t found = {.gl_opendir = (void *)opendir, .gl_closedir = (void *)closedir,
                    .gl_readdir = (void *)readdir, .gl_stat = stat, .gl_lstat = lstat};
    SHOW(glob("/usr/*/base-files/*", GLOB_ALTDIRFUNC, NULL, &found) ? -1 : found.gl_pathc);
    SHOW(glob("/usr/*/base-files/*", 0, NULL, &found) ? -1 : found.gl_pathc);
}
