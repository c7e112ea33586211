// The simulated host: its clock, cores and disk. The engine and kvkeepd map it from the file $PACE_HOST.
// It has no locks, because tests stop and kill the server at any moment.
#pragma once

#include <fcntl.h>
#include <linux/futex.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <climits>
#include <cmath>
#include <cstdlib>

using Number = std::atomic<double>;

// Queues work on a resource that is busy until `free_at`, and returns when that work ends.
inline double occupy(Number &free_at, double from, double seconds) {
  double seen = free_at;
  while (!free_at.compare_exchange_weak(seen, std::max(seen, from) + seconds)) {}
  return std::max(seen, from) + seconds;
}

enum Way { LOAD, SAVE, READ, WRITE, WAYS };

struct Host {
  // machine.py declares these fields, too.
  Number now, tick, cores, moves_bytes, scale, copies;
  Number seconds_per_byte[WAYS], cpu_per_byte[WAYS], bytes[WAYS];
  struct {
    Number call, copy, small_bytes, small_load_byte, copy_within, byte_within, locked_byte;
  } driver;

  Number disk_free_at, core_free_at[256];
  struct Sleeper {
    Number until;  // 0: the entry is unused
    std::atomic<unsigned> wakes;
  } sleepers[1024];

  // Returns when the first free core has handled these bytes.
  double process(Way way, size_t size) {
    if (cpu_per_byte[way] == 0) return now;
    return occupy(*std::min_element(core_free_at, core_free_at + int(cores)), now, size * cpu_per_byte[way]);
  }

  // Blocks the calling thread until the disk has moved these bytes. Threads take turns after each slice.
  void use_disk(Way way, size_t size) {
    constexpr size_t PART = 8192, SLICE = 8 * PART;  // PART_BYTES of specs.py
    occupy(bytes[way], 0, size);
    double processed = 0;
    for (size_t slice; (slice = std::min(size, SLICE)); size -= slice) {
      for (size_t done = 0; done < slice; done += PART)
        processed = std::max(processed, process(way, std::min(PART, slice - done)));
      sleep_until(occupy(disk_free_at, now, slice * seconds_per_byte[way]));
    }
    sleep_until(processed);
  }

  // Returns up to one tick early. Otherwise the disk would idle until the clock's next stop.
  void sleep_until(double end) {
    const double until = end - tick;
    for (size_t n = 0; now < until; n = (n + 1) % std::size(sleepers)) {
      const unsigned wakes = sleepers[n].wakes;
      double unused = 0;
      if (sleepers[n].until.compare_exchange_strong(unused, until) && now < until)
        syscall(SYS_futex, &sleepers[n].wakes, FUTEX_WAIT, wakes, nullptr);
    }
  }

  double next_wake() const {
    double next = INFINITY;
    for (auto &each : sleepers)
      if (const double until = each.until) next = std::min(next, until);
    return next;
  }

  void set_time(double time) {
    now = time;
    for (auto &each : sleepers) {
      if (const double until = each.until; until == 0 || until > time) continue;
      each.until = 0;
      each.wakes++;
      syscall(SYS_futex, &each.wakes, FUTEX_WAKE, INT_MAX);
    }
  }
};

inline Host &host() {
  static void *const mapped =
      mmap(nullptr, sizeof(Host), PROT_READ | PROT_WRITE, MAP_SHARED, open(getenv("PACE_HOST"), O_RDWR | O_CLOEXEC), 0);
  if (mapped == MAP_FAILED) abort();
  return *static_cast<Host *>(mapped);
}
