// For LD_PRELOAD: a thread writes at 50 MB/s to files whose path begins with $SLOW_STORAGE.
#define _GNU_SOURCE
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

static ssize_t delayed(int file, ssize_t bytes) {
  const char* const folder = bytes >= 4096 ? getenv("SLOW_STORAGE") : NULL;
  if (folder == NULL) return bytes;
  char link[64];
  char path[4096] = "";
  snprintf(link, sizeof link, "/proc/self/fd/%d", file);
  if (readlink(link, path, sizeof path - 1) > 0 && strncmp(path, folder, strlen(folder)) == 0)
    usleep(bytes / 50);
  return bytes;
}

ssize_t write(int file, const void* data, size_t bytes) {
  return delayed(file, syscall(SYS_write, file, data, bytes));
}

ssize_t writev(int file, const struct iovec* parts, int count) {
  return delayed(file, syscall(SYS_writev, file, parts, count));
}

ssize_t pwrite64(int file, const void* data, size_t bytes, off64_t offset) {
  return delayed(file, syscall(SYS_pwrite64, file, data, bytes, offset));
}

ssize_t sendfile64(int file, int source, off64_t* offset, size_t bytes) {
  return delayed(file, syscall(SYS_sendfile, file, source, offset, bytes));
}
