// future-clock preloads this before libfaketime, and so keeps from it three calls that need no shift.
//
// While jemalloc initializes itself, it reads a monotonic clock and creates a condition variable. libfaketime intercepts both calls
// and allocates memory at its first use, so the server, the gateway and rustc would deadlock before `main`.
// That variable loses its attributes here, and future-clock turns off the background thread that would wait on it.
// libfaketime also shifts the end of a sleep on the monotonic clock, so that Python's `time.sleep` would fail with EINVAL.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <pthread.h>
#include <stdatomic.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static atomic_bool is_faketime_ready;

// The loader initializes preloaded libraries from the last to the first.
__attribute__((constructor)) static void after_faketime(void) {
    is_faketime_ready = 1;
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    if (clock != CLOCK_REALTIME && clock != CLOCK_REALTIME_COARSE) {
        return syscall(SYS_clock_gettime, clock, time);
    }
    __typeof__(clock_gettime) *faketime = dlsym(RTLD_NEXT, "clock_gettime");
    return faketime(clock, time);
}

int clock_nanosleep(clockid_t clock, int flags, const struct timespec *time, struct timespec *remaining) {
    if (clock == CLOCK_MONOTONIC) {
        return syscall(SYS_clock_nanosleep, clock, flags, time, remaining) == 0 ? 0 : errno;
    }
    __typeof__(clock_nanosleep) *faketime = dlsym(RTLD_NEXT, "clock_nanosleep");
    return faketime(clock, flags, time, remaining);
}

int pthread_cond_init(pthread_cond_t *condition, const pthread_condattr_t *attributes) {
    if (attributes == NULL || !is_faketime_ready) {
        *condition = (pthread_cond_t)PTHREAD_COND_INITIALIZER;
        return 0;
    }
    __typeof__(pthread_cond_init) *faketime = dlsym(RTLD_NEXT, "pthread_cond_init");
    return faketime(condition, attributes);
}
