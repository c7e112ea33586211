/* Limits the direct I/O of one process, which for kvkeepd is that of its NVMe tier. slow_disk.py loads it with LD_PRELOAD, and
 * shares `struct control` with it through the file $SLOW_DISK. It affects plain system calls only (KVKEEP_NO_IO_URING).
 */
#define _GNU_SOURCE
#include <fcntl.h>
#include <pthread.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

/* A waiting call notices a change of the speed within this time. */
#define LONGEST_SLEEP_SECONDS 0.02

static struct control {
  _Atomic double bytes_per_second;
  _Atomic int64_t waiting_calls;
  _Atomic int64_t moved_bytes;
} *control;

/* One queue for both directions, as on a device. A call may proceed when `served` has reached its place in `queued`. */
static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static double queued, served, served_at;

__attribute__((constructor)) static void attach(void) {
  int file = open(getenv("SLOW_DISK"), O_RDWR);
  control = mmap(NULL, sizeof *control, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
  if (control == MAP_FAILED) abort();
  close(file);
  /* A killed predecessor may have left its calls there. */
  control->waiting_calls = 0;
}

/* Credits the time that has passed, and returns the speed. An idle disk saves nothing up. */
static double advance(void) {
  struct timespec t;
  clock_gettime(CLOCK_MONOTONIC, &t);
  double now = t.tv_sec + t.tv_nsec / 1e9;
  double speed = control->bytes_per_second;
  if (now > served_at) served += (now - served_at) * speed;
  if (served > queued) served = queued;
  served_at = now;
  return speed;
}

/* Returns when the disk has had time for so many more bytes. */
static void turn(int fd, size_t bytes) {
  int flags = fcntl(fd, F_GETFL);
  if (flags < 0 || !(flags & O_DIRECT)) return;
  control->waiting_calls++;
  pthread_mutex_lock(&lock);
  double speed = advance();
  double place = queued += bytes;
  while (served < place) {
    double seconds = (place - served) / speed;
    pthread_mutex_unlock(&lock);
    usleep((seconds < LONGEST_SLEEP_SECONDS ? seconds : LONGEST_SLEEP_SECONDS) * 1e6);
    pthread_mutex_lock(&lock);
    speed = advance();
  }
  pthread_mutex_unlock(&lock);
  control->moved_bytes += bytes;
  control->waiting_calls--;
}

static size_t length(const struct iovec *parts, int count) {
  size_t n = 0;
  for (int i = 0; i < count; i++) n += parts[i].iov_len;
  return n;
}

ssize_t pread64(int fd, void *data, size_t bytes, off_t at) {
  turn(fd, bytes);
  return syscall(SYS_pread64, fd, data, bytes, at);
}
ssize_t pread(int fd, void *data, size_t bytes, off_t at) { return pread64(fd, data, bytes, at); }
ssize_t preadv64(int fd, const struct iovec *parts, int count, off_t at) {
  turn(fd, length(parts, count));
  return syscall(SYS_preadv, fd, parts, count, at, 0);
}
ssize_t preadv(int fd, const struct iovec *parts, int count, off_t at) { return preadv64(fd, parts, count, at); }
ssize_t preadv64v2(int fd, const struct iovec *parts, int count, off_t at, int flags) {
  turn(fd, length(parts, count));
  return syscall(SYS_preadv2, fd, parts, count, at, 0, flags);
}
ssize_t preadv2(int fd, const struct iovec *parts, int count, off_t at, int flags) {
  return preadv64v2(fd, parts, count, at, flags);
}
ssize_t pwrite64(int fd, const void *data, size_t bytes, off_t at) {
  turn(fd, bytes);
  return syscall(SYS_pwrite64, fd, data, bytes, at);
}
ssize_t pwrite(int fd, const void *data, size_t bytes, off_t at) { return pwrite64(fd, data, bytes, at); }
ssize_t pwritev64(int fd, const struct iovec *parts, int count, off_t at) {
  turn(fd, length(parts, count));
  return syscall(SYS_pwritev, fd, parts, count, at, 0);
}
ssize_t pwritev(int fd, const struct iovec *parts, int count, off_t at) { return pwritev64(fd, parts, count, at); }
ssize_t pwritev64v2(int fd, const struct iovec *parts, int count, off_t at, int flags) {
  turn(fd, length(parts, count));
  return syscall(SYS_pwritev2, fd, parts, count, at, 0, flags);
}
ssize_t pwritev2(int fd, const struct iovec *parts, int count, off_t at, int flags) {
  return pwritev64v2(fd, parts, count, at, flags);
}
