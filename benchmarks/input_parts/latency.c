// For LD_PRELOAD: each open and pread of a file in a folder "slow" waits for LATENCY_MS.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdarg.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

enum { MAX_FILES = 4096 };
static char is_slow[MAX_FILES];

static void wait_for_store(void) { usleep(1000 * atoi(getenv("LATENCY_MS"))); }

int open(const char *path, int flags, ...) {
    va_list rest;
    va_start(rest, flags);
    int mode = va_arg(rest, int);
    va_end(rest);
    int (*real)(const char *, int, ...) = dlsym(RTLD_NEXT, "open");
    int file = real(path, flags, mode);
    if (file >= 0 && file < MAX_FILES && (is_slow[file] = strstr(path, "slow/") != NULL)) {
        wait_for_store();
    }
    return file;
}

ssize_t pread(int file, void *buffer, size_t size, off_t offset) {
    if (file >= 0 && file < MAX_FILES && is_slow[file]) {
        wait_for_store();
    }
    ssize_t (*real)(int, void *, size_t, off_t) = dlsym(RTLD_NEXT, "pread");
    return real(file, buffer, size, offset);
}

int open64(const char *path, int flags, ...) __attribute__((alias("open")));
ssize_t pread64(int file, void *buffer, size_t size, off_t offset) __attribute__((alias("pread")));
