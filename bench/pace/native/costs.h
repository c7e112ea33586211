// What the driver charges besides the link's rate. `DriverCosts` in specs.py has the values and their sources.
#pragma once

#include "host.h"

// `size` real bytes cross the bus in `count` equal copies. Returns the seconds that they take.
inline double charge_across(Way way, size_t size, double count) {
  const auto &costs = host().driver;
  occupy(host().bytes[way], 0, size);
  occupy(host().copies, 0, count);
  const double bytes = size * host().scale;
  const double seconds = count * costs.copy + size * host().seconds_per_byte[way];
  const bool is_small_load = way == LOAD && bytes < count * costs.small_bytes;
  return is_small_load ? std::max(seconds, bytes * costs.small_load_byte) : seconds;
}

// The same within a GPU. The pages that a kernel moves count as no copies.
inline double charge_within(size_t size, double count) {
  occupy(host().copies, 0, count);
  return count * host().driver.copy_within + size * host().scale * host().driver.byte_within;
}
