// Preloaded into kvkeepd, whose direct I/O then takes the time of the simulated disk. It needs --no-io-uring.
#include <dlfcn.h>
#include <sys/uio.h>
#include <time.h>

#include "host.h"

static ssize_t timed(Way way, int file, const iovec *parts, int count, off_t at, int flags = 0) {
  constexpr ssize_t PAGE = 4096;
  const ssize_t moved = syscall(way == READ ? SYS_preadv2 : SYS_pwritev2, file, parts, count, at, 0, flags);
  // Alignment adds a page, which is nothing beside a real part but half of a scaled one.
  if (moved > 0 && fcntl(file, F_GETFL) & O_DIRECT) host().use_disk(way, std::max(PAGE, moved - PAGE));
  return moved;
}

#define INTERPOSE(way, Data, single, vectored, flagged)                                     \
  extern "C" ssize_t single(int file, Data *data, size_t size, off_t at) {                  \
    const iovec part{const_cast<void *>(data), size};                                       \
    return timed(way, file, &part, 1, at);                                                  \
  }                                                                                         \
  extern "C" ssize_t vectored(int file, const iovec *parts, int count, off_t at) {          \
    return timed(way, file, parts, count, at);                                              \
  }                                                                                         \
  extern "C" ssize_t flagged(int file, const iovec *parts, int count, off_t at, int flags) { \
    return timed(way, file, parts, count, at, flags);                                       \
  }

INTERPOSE(READ, void, pread, preadv, preadv2)
INTERPOSE(READ, void, pread64, preadv64, preadv64v2)
INTERPOSE(WRITE, const void, pwrite, pwritev, pwritev2)
INTERPOSE(WRITE, const void, pwrite64, pwritev64, pwritev64v2)

// The server times its disk with the raw clock, and nothing else.
extern "C" int clock_gettime(clockid_t clock, timespec *time) {
  static const auto real = reinterpret_cast<decltype(clock_gettime) *>(dlsym(RTLD_NEXT, "clock_gettime"));
  if (clock != CLOCK_MONOTONIC_RAW) return real(clock, time);
  const double now = host().now;
  *time = {time_t(now), long((now - time_t(now)) * 1e9)};
  return 0;
}
