// Replaces the clock by which llama-server falls asleep, so that it sleeps when a test says so and never under load.
// Each byte in the file $SKIPPED_HOURS advances the clock by an hour.
#include <stdint.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <time.h>

int64_t ggml_time_ms(void) {
    struct stat skipped = {0};
    struct timespec now;
    stat(getenv("SKIPPED_HOURS"), &skipped);
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (now.tv_sec + skipped.st_size * 3600) * 1000 + now.tv_nsec / 1000000;
}
