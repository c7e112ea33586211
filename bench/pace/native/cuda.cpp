// A libcuda.so.1 on the simulated clock. Device memory is host memory, and a copy moves its bytes at the moment it ends.
// It only keeps time: tests/fake-cuda is the driver that checks how it is called.
#include <condition_variable>
#include <map>
#include <mutex>
#include <set>
#include <utility>

#include "costs.h"
#include "host.h"
#include "threads.h"

namespace {

constexpr int NOT_READY = 600, NOT_SUPPORTED = 801, HOST_MEMORY = 1, MAX_PITCH = 11, INTEGRATED = 18, GPUS = 8;
constexpr size_t FIRST_ENGINE = 3;
constexpr int POLLS_BEFORE_PARKING = 3, MAX_WAITS_FOR_POLLERS = 50;

struct Run {
  char *to;
  const char *from;
  size_t size;
};
// CUDA_MEMCPY2D.
struct Rectangles {
  struct {
    size_t x, y;
    int memory_type;
    char *host, *device, *array;
    size_t pitch;
    char *row(size_t n) const { return (memory_type == HOST_MEMORY ? host : device) + (y + n) * pitch + x; }
  } from, to;
  size_t width, height;
};
// An entry in the table of the SDK's gather kernel.
struct Series {
  size_t to, from, bytes, rows, to_step, from_step;
};
struct Allocation {
  size_t size;
  double layers;  // a copy from or to it stands for this many
};
struct Stream {
  double free_at = 0;
  // The copies since the last event. They are one piece of a transfer, which one core handles.
  std::vector<Run> piece;
  double piece_seconds = 0;
  size_t piece_bytes[2] = {};
};
struct Event {
  double at = 0;
  pid_t copier = 0;  // the thread that recorded it after its copies
};

using Lock = std::unique_lock<std::mutex>;
std::mutex mutex;
// One for each engine, whose ranks compute in lockstep. Its handle is FIRST_ENGINE plus its number. CUDA's default streams
// have lower handles, and stand for the first engine's.
Stream engine_streams[GPUS];
std::multimap<double, std::vector<Run>> copies;
std::map<const char *, Allocation, std::greater<>> device_memory;
double locked_until;  // page-locking holds a lock that all ranks need to submit work
std::set<Event *> polled;  // not reached when a background thread last asked
std::condition_variable unparked;
int parked;
long completions;
thread_local int vain_polls;
Threads engine, server;

bool is_of_engine(Stream *handle) { return size_t(handle) < FIRST_ENGINE + GPUS; }

Stream &stream_of(Stream *handle) {
  return is_of_engine(handle) ? engine_streams[std::max(size_t(handle), FIRST_ENGINE) - FIRST_ENGINE] : *handle;
}

// 0: host memory.
double layers_at(const char *at) {
  const auto found = device_memory.lower_bound(at);
  return found != device_memory.end() && at < found->first + found->second.size ? found->second.layers : 0;
}

void finish_copies(double until) {
  for (; !copies.empty() && copies.begin()->first <= until; copies.erase(copies.begin()))
    if (host().moves_bytes)
      for (const Run &run : copies.begin()->second) memcpy(run.to, run.from, run.size);
}

// Charges one copy, which may consist of several rows like `run`.
void charge(Stream &stream, const Run &run, size_t rows = 1) {
  const double from = layers_at(run.from);
  const double to = layers_at(run.to);
  const size_t size = rows * run.size;
  if (from && to) {
    stream.piece_seconds += charge_within(size, std::max(from, to));
  } else if (from || to) {
    const Way way = to ? LOAD : SAVE;
    stream.piece_seconds += charge_across(way, size, std::max(from, to));
    stream.piece_bytes[way] += size;
  }
}

// One call of the driver, which adds to the stream's open piece.
int submit(Stream *handle, auto add) {
  Lock lock(mutex);
  stream_of(handle).piece_seconds += host().driver.call;
  add(stream_of(handle));
  return vain_polls = 0;
}

// Schedules the open piece, and returns when the stream has done all its work.
double flush(Stream &stream) {
  if (stream.piece.empty()) return stream.free_at;
  double start = std::max({stream.free_at, host().now.load(), stream.piece_seconds ? locked_until : 0});
  for (Way way : {LOAD, SAVE})
    if (const size_t size = std::exchange(stream.piece_bytes[way], 0)) start = std::max(start, host().process(way, size));
  stream.free_at = start + std::exchange(stream.piece_seconds, 0);
  copies.emplace(stream.free_at, std::exchange(stream.piece, {}));
  finish_copies(host().now);
  return stream.free_at;
}

void wait_for_threads() {
  const auto progress = [] { return engine.progress() + server.progress(); };
  for (long seen = progress();;) {
    engine.wait();
    server.wait();
    if (seen == progress()) return;
    // This is much cheaper than looking at each thread.
    do {
      seen = progress();
      usleep(100);
    } while (seen != progress());
  }
}

}  // namespace

extern "C" {

Host *pace_host() { return &host(); }
void pace_use_disk(Way way, size_t size) { host().use_disk(way, size); }
void pace_sleep_until(double time) { host().sleep_until(time); }
double pace_copy(Way way, size_t size, double count) { return host().driver.call + charge_across(way, size, count); }

void pace_watch(pid_t process) {
  engine.watch(getpid());
  server.watch(process);
}

void pace_adopt(const char *at, size_t size, double layers) {
  Lock lock(mutex);
  device_memory[at] = {size, layers};
}

size_t pace_stream(int engine) { return FIRST_ENGINE + engine; }

// Queues work on an engine's stream, and returns when it ends.
double pace_compute(int engine, double from, double seconds) {
  Lock lock(mutex);
  Stream &stream = engine_streams[engine];
  return stream.free_at = std::max({stream.free_at, from, locked_until}) + seconds;
}

void pace_set_time(double time) {
  Lock lock(mutex);
  finish_copies(time);
  host().set_time(time);
  unparked.notify_all();
}

// Lets the other threads do all that they can at the present time, and returns when one of them can go on.
double pace_settle() {
  const auto is_due = [](Event *event) { return event->at <= host().now; };
  long seen = -1;
  for (int waits = 0;;) {
    wait_for_threads();
    Lock lock(mutex);
    if (std::any_of(polled.begin(), polled.end(), is_due)) {
      // A thread can lose interest in an event.
      if (++waits > MAX_WAITS_FOR_POLLERS) std::erase_if(polled, is_due);
      lock.unlock();
      usleep(400);
    } else if (parked && seen != completions) {
      // New copies may be waiting for a parked thread.
      seen = completions;
      unparked.notify_all();
    } else {
      double next = host().next_wake();
      for (Event *event : polled) next = std::min(next, event->at);
      return copies.empty() ? next : std::min(next, copies.begin()->first);
    }
  }
}

int cuEventQuery(Event *event) {
  Lock lock(mutex);
  if (event->at > host().now && gettid() != getpid()) {
    polled.insert(event);
    // A thread that polls its copies would never be found asleep.
    if (event->copier == gettid() && ++vain_polls >= POLLS_BEFORE_PARKING) {
      parked++;
      unparked.wait_for(lock, std::chrono::milliseconds(20));
      parked--;
      vain_polls = 0;
    }
  }
  if (event->at > host().now) return NOT_READY;
  completions += polled.erase(event);
  return 0;
}

int cuEventRecord(Event *event, Stream *handle) {
  Lock lock(mutex);
  *event = {flush(stream_of(handle)), is_of_engine(handle) ? 0 : gettid()};
  return 0;
}

int cuEventDestroy_v2(Event *event) {
  Lock lock(mutex);
  polled.erase(event);
  delete event;
  return 0;
}

int cuStreamWaitEvent(Stream *handle, Event *event, unsigned) {
  Lock lock(mutex);
  stream_of(handle).free_at = std::max(flush(stream_of(handle)), event->at);
  return 0;
}

int cuStreamSynchronize(Stream *handle) {
  Lock lock(mutex);
  unparked.wait(lock, [end = flush(stream_of(handle))] { return end <= host().now; });
  return 0;
}

int cuMemcpyBatchAsync_v2(char **to, char **from, size_t *sizes, size_t count, void *, void *, size_t, Stream *handle) {
  return submit(handle, [&](Stream &stream) {
    for (size_t n = 0; n < count; n++) {
      stream.piece.push_back({to[n], from[n], sizes[n]});
      charge(stream, stream.piece.back());
    }
  });
}

int cuMemcpyAsync(char *to, char *from, size_t size, Stream *handle) {
  return cuMemcpyBatchAsync_v2(&to, &from, &size, 1, nullptr, nullptr, 0, handle);
}

int cuMemcpy2DAsync_v2(const Rectangles *copy, Stream *handle) {
  return submit(handle, [&](Stream &stream) {
    for (size_t n = 0; n < copy->height; n++) stream.piece.push_back({copy->to.row(n), copy->from.row(n), copy->width});
    charge(stream, stream.piece.back(), copy->height);
  });
}

int cuLaunchKernel(void *, unsigned count, unsigned, unsigned, unsigned, unsigned, unsigned, unsigned, Stream *handle,
                   const Series **table, void **) {
  return submit(handle, [&](Stream &stream) {
    for (const Series *each = *table; each < *table + count; each++) {
      for (size_t n = 0; n < each->rows; n++)
        stream.piece.push_back({(char *)(each->to + n * each->to_step), (char *)(each->from + n * each->from_step), each->bytes});
      stream.piece_seconds += charge_within(each->rows * each->bytes, 0);
    }
    occupy(host().copies, 0, 1);
  });
}

// The SDK locks pieces of a fixed size, so these bytes are not scaled.
int cuMemHostRegister_v2(void *, size_t size, unsigned) {
  Lock lock(mutex);
  if (host().driver.locked_byte == 0) return 0;
  locked_until = std::max<double>(locked_until, host().now) + size * host().driver.locked_byte;
  // The clock stands still if the engine's thread is waiting for this one.
  unparked.wait_for(lock, std::chrono::milliseconds(20), [end = locked_until] { return end <= host().now; });
  return 0;
}

int cuMemAlloc_v2(char **at, size_t size) { return pace_adopt(*at = new char[size], size, 1), 0; }

int cuMemFree_v2(char *at) {
  Lock lock(mutex);
  device_memory.erase(at);
  delete[] at;
  return 0;
}

int cuEventCreate(Event **event, unsigned) { return *event = new Event, 0; }
int cuStreamCreate(Stream **stream, unsigned) { return *stream = new Stream, 0; }
int cuStreamDestroy_v2(Stream *stream) { return delete stream, 0; }
int cuStreamIsCapturing(Stream *, unsigned *status) { return *status = 0; }
int cuDriverGetVersion(int *version) { return *version = 13000, 0; }
int cuDeviceGetCount(int *count) { return *count = GPUS, 0; }
int cuDeviceGet(int *device, int number) { return *device = number, 0; }
int cuDeviceGetAttribute(int *value, int which, int) { return *value = which == MAX_PITCH ? INT_MAX : which != INTEGRATED, 0; }
int cuDeviceGetName(char *name, int size, int) { return strncpy(name, "simulated H100", size), 0; }
int cuDeviceGetUuid_v2(char *uuid, int device) { return memset(uuid, 1 + device, 16), 0; }
int cuDeviceTotalMem_v2(size_t *size, int) { return *size = 80ul << 30, 0; }
int cuMemGetInfo_v2(size_t *free, size_t *total) { return *free = 8ul << 30, cuDeviceTotalMem_v2(total, 0); }
int cuModuleLoadData(size_t *module, const char *) { return *module = 1, 0; }
int cuModuleGetFunction(size_t *function, size_t, const char *) { return *function = 1, 0; }
int cuDevicePrimaryCtxRetain(size_t *context, int device) { return *context = 1 + device, 0; }
int cuGetErrorName(int, const char **name) { return *name = "CUDA_ERROR_NOT_SUPPORTED", 0; }

#define RETURNS(code, name) \
  int name() { return code; }
RETURNS(0, cuInit)
RETURNS(0, cuDevicePrimaryCtxRelease_v2)
RETURNS(0, cuCtxPushCurrent_v2)
RETURNS(0, cuCtxPopCurrent_v2)
RETURNS(0, cuThreadExchangeStreamCaptureMode)
RETURNS(0, cuModuleUnload)
RETURNS(0, cuMemHostUnregister)
// Only kvkeep-agent and its tier need these.
RETURNS(NOT_SUPPORTED, cuMemsetD8Async)
RETURNS(NOT_SUPPORTED, cuMemCreate)
RETURNS(NOT_SUPPORTED, cuMemRelease)
RETURNS(NOT_SUPPORTED, cuMemExportToShareableHandle)
RETURNS(NOT_SUPPORTED, cuMemImportFromShareableHandle)
RETURNS(NOT_SUPPORTED, cuMemAddressReserve)
RETURNS(NOT_SUPPORTED, cuMemAddressFree)
RETURNS(NOT_SUPPORTED, cuMemMap)
RETURNS(NOT_SUPPORTED, cuMemSetAccess)
RETURNS(NOT_SUPPORTED, cuMemUnmap)
}
