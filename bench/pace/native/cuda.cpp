// A libcuda.so.1 on the simulated clock. Device memory is host memory, and a copy moves its bytes at the moment it ends.
// It only keeps time: tests/fake-cuda is the driver that checks how it is called.
#include <condition_variable>
#include <map>
#include <mutex>
#include <set>
#include <utility>

#include "host.h"
#include "threads.h"

namespace {

constexpr int NOT_READY = 600, NOT_SUPPORTED = 801, HOST_MEMORY = 1, MAX_PITCH = 11, GPUS = 8;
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
struct Stream {
  double free_at = 0;
  // The copies since the last event. They are one piece of a transfer, which one core handles.
  std::vector<Run> piece;
};
struct Event {
  double at = 0;
  pid_t copier = 0;  // the thread that recorded it after its copies
};

using Lock = std::unique_lock<std::mutex>;
std::mutex mutex;
Stream default_stream;  // shared by all ranks, which compute in lockstep
std::multimap<double, std::vector<Run>> copies;
std::map<const char *, size_t, std::greater<>> device_memory;
std::set<Event *> polled;  // not reached when a background thread last asked
std::condition_variable unparked;
int parked;
long completions;
thread_local int vain_polls;
Threads engine, server;

Stream &stream_of(Stream *handle) { return size_t(handle) <= 2 ? default_stream : *handle; }

bool is_on_device(const char *at) {
  const auto found = device_memory.lower_bound(at);
  return found != device_memory.end() && at < found->first + found->second;
}

void finish_copies(double until) {
  for (; !copies.empty() && copies.begin()->first <= until; copies.erase(copies.begin()))
    if (host().moves_bytes)
      for (const Run &run : copies.begin()->second) memcpy(run.to, run.from, run.size);
}

int submit(const Run &run, Stream *handle) {
  Lock lock(mutex);
  stream_of(handle).piece.push_back(run);
  return vain_polls = 0;
}

// Schedules the open piece, and returns when the stream has done all its work.
double flush(Stream &stream) {
  if (stream.piece.empty()) return stream.free_at;
  size_t sizes[2] = {};
  for (const Run &run : stream.piece)
    if (is_on_device(run.from) != is_on_device(run.to)) sizes[is_on_device(run.to) ? LOAD : SAVE] += run.size;
  for (Way way : {LOAD, SAVE}) {
    if (!sizes[way]) continue;
    const double start = std::max(stream.free_at, host().process(way, sizes[way]));
    stream.free_at = start + sizes[way] * host().seconds_per_byte[way];
    occupy(host().bytes[way], 0, sizes[way]);
  }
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

void pace_watch(pid_t process) {
  engine.watch(getpid());
  server.watch(process);
}

void pace_adopt(const char *at, size_t size) {
  Lock lock(mutex);
  device_memory[at] = size;
}

// Queues work on the default stream, and returns when it ends.
double pace_compute(double from, double seconds) {
  Lock lock(mutex);
  return default_stream.free_at = std::max(default_stream.free_at, from) + seconds;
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
  *event = {flush(stream_of(handle)), &stream_of(handle) == &default_stream ? 0 : gettid()};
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

int cuMemcpyAsync(char *to, const char *from, size_t size, Stream *handle) { return submit({to, from, size}, handle); }

int cuMemcpyBatchAsync_v2(char **to, char **from, size_t *sizes, size_t count, void *, void *, size_t, Stream *handle) {
  for (size_t n = 0; n < count; n++) submit({to[n], from[n], sizes[n]}, handle);
  return 0;
}

int cuMemcpy2DAsync_v2(const Rectangles *copy, Stream *handle) {
  for (size_t n = 0; n < copy->height; n++) submit({copy->to.row(n), copy->from.row(n), copy->width}, handle);
  return 0;
}

int cuMemAlloc_v2(char **at, size_t size) { return pace_adopt(*at = new char[size], size), 0; }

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
int cuDeviceGetAttribute(int *value, int which, int) { return *value = which == MAX_PITCH ? INT_MAX : 1, 0; }
int cuDeviceGetName(char *name, int size, int) { return strncpy(name, "simulated H100", size), 0; }
int cuDeviceGetUuid_v2(char *uuid, int device) { return memset(uuid, 1 + device, 16), 0; }
int cuDeviceTotalMem_v2(size_t *size, int) { return *size = 80ul << 30, 0; }
int cuDevicePrimaryCtxRetain(size_t *context, int device) { return *context = 1 + device, 0; }
int cuGetErrorName(int, const char **name) { return *name = "CUDA_ERROR_NOT_SUPPORTED", 0; }

#define RETURNS(code, name) \
  int name() { return code; }
RETURNS(0, cuInit)
RETURNS(0, cuDevicePrimaryCtxRelease_v2)
RETURNS(0, cuCtxPushCurrent_v2)
RETURNS(0, cuCtxPopCurrent_v2)
RETURNS(0, cuThreadExchangeStreamCaptureMode)
RETURNS(0, cuMemHostRegister_v2)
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
