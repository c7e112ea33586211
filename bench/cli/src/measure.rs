//! Latencies, CPU time of processes, and facts about the machine.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
pub use kvkeep_planner::report::share;
use rustix::time::{ClockId, clock_gettime};

/// The values of one measurement. Their names contain the units.
pub type Sample = BTreeMap<&'static str, f64>;

/// Latencies of one kind of call, from a nanosecond to an hour, with three digits.
#[derive(Clone)]
pub struct Latencies(Histogram<u64>);

/// Longest latency, in nanoseconds. A longer one counts as this.
const MAX_LATENCY_NS: u64 = 3_600_000_000_000;

impl Default for Latencies {
    fn default() -> Self {
        Self(Histogram::new_with_bounds(1, MAX_LATENCY_NS, 3).expect("bounds and digits are constants in range"))
    }
}

impl Latencies {
    /// Adds one call.
    pub fn note(&mut self, took: Duration) {
        self.0.saturating_record(u64::try_from(took.as_nanos()).unwrap_or(MAX_LATENCY_NS).max(1));
    }

    /// Adds the calls of another client.
    pub fn add(&mut self, other: &Self) {
        self.0.add(&other.0).expect("all histograms have the same bounds");
    }

    /// Returns the number of calls.
    pub fn count(&self) -> u64 {
        self.0.len()
    }

    /// Returns the number of calls, and their mean and percentiles in microseconds.
    pub fn summary(&self) -> Sample {
        let at = |quantile| self.0.value_at_quantile(quantile) as f64 / 1e3;
        Sample::from([
            ("count", self.0.len() as f64),
            ("mean", self.0.mean() / 1e3),
            ("p50", at(0.5)),
            ("p90", at(0.9)),
            ("p99", at(0.99)),
            ("p999", at(0.999)),
            ("max", self.0.max() as f64 / 1e3),
        ])
    }
}

/// Measures elapsed time and CPU time.
pub struct Stopwatch {
    began: Instant,
    servers: Vec<u32>,
    cpu_seconds: f64,
}

impl Stopwatch {
    /// Starts a measurement. CPU time includes this process and these servers.
    pub fn start(servers: &[u32]) -> Self {
        let servers = servers.to_vec();
        Self { cpu_seconds: Self::cpu(&servers), servers, began: Instant::now() }
    }

    fn cpu(servers: &[u32]) -> f64 {
        own_cpu_seconds() + servers.iter().filter_map(|pid| cpu_seconds(*pid)).sum::<f64>()
    }

    /// Returns the values for calls that moved this many bytes since the start.
    pub fn sample(&self, calls: &Latencies, bytes: u64) -> Sample {
        sample(calls, bytes, self.began.elapsed(), Self::cpu(&self.servers) - self.cpu_seconds)
    }
}

/// Returns the values for calls that moved this many bytes. Calls without bytes have no throughput.
pub fn sample(calls: &Latencies, bytes: u64, took: Duration, cpu_seconds: f64) -> Sample {
    let latency = calls.summary();
    let mut sample = Sample::from([
        ("calls", latency["count"]),
        ("calls_per_s", latency["count"] / took.as_secs_f64()),
        ("p50_us", latency["p50"]),
        ("p99_us", latency["p99"]),
        ("max_us", latency["max"]),
    ]);
    if bytes > 0 {
        sample.extend([("gb_per_s", gb_per_s(bytes, took)), ("cpu_s_per_gb", cpu_seconds / (bytes as f64 / 1e9))]);
    }
    sample
}

/// Returns the CPU time (user and system, all threads) of a process in seconds. `None`: the process has ended.
pub fn cpu_seconds(pid: u32) -> Option<f64> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The name of the command can contain spaces and brackets, so the fields are counted from the last bracket.
    let mut fields = stat.rsplit_once(')')?.1.split_ascii_whitespace().skip(11);
    let user: u64 = fields.next()?.parse().ok()?;
    let system: u64 = fields.next()?.parse().ok()?;
    Some((user + system) as f64 / rustix::param::clock_ticks_per_second() as f64)
}

/// Returns the memory of a process that is in RAM, with its shared memory. `None`: the process has ended.
pub fn resident_bytes(pid: u32) -> Option<u64> {
    status_bytes(pid, "VmRSS:")
}

/// The same without its shared memory and its files.
pub fn private_bytes(pid: u32) -> Option<u64> {
    status_bytes(pid, "RssAnon:")
}

fn status_bytes(pid: u32, field: &str) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let kib = status.lines().find_map(|line| line.strip_prefix(field))?.trim().strip_suffix(" kB")?;
    Some(kib.parse::<u64>().ok()? * 1024)
}

/// Returns the number of open files of a process, with its sockets. `None`: the process has ended.
pub fn open_files(pid: u32) -> Option<usize> {
    Some(std::fs::read_dir(format!("/proc/{pid}/fd")).ok()?.count())
}

/// Returns the CPU time of this process, in seconds.
pub fn own_cpu_seconds() -> f64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

/// Returns the load averages over 1, 5 and 15 minutes.
pub fn load_averages() -> [f64; 3] {
    let text = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let mut numbers = text.split(' ').filter_map(|word| word.parse().ok());
    std::array::from_fn(|_| numbers.next().unwrap_or_default())
}

/// Returns the CPU, memory and kernel of this machine. Unknown fields are empty.
pub fn machine() -> BTreeMap<&'static str, String> {
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default().trim().to_owned();
    let field = |path: &str, label: &str| {
        let text = read(path);
        let line = text.lines().find(|line| line.starts_with(label)).unwrap_or_default();
        line.split_once(':').map(|(_, value)| value.trim().to_owned()).unwrap_or_default()
    };
    BTreeMap::from([
        ("cpu", field("/proc/cpuinfo", "model name")),
        ("cpus", std::thread::available_parallelism().map_or(0, Into::into).to_string()),
        ("last_level_cache", read("/sys/devices/system/cpu/cpu0/cache/index3/size")),
        ("memory", field("/proc/meminfo", "MemTotal")),
        ("kernel", read("/proc/sys/kernel/osrelease")),
        ("huge_pages", read("/sys/kernel/mm/transparent_hugepage/enabled")),
        ("huge_pages_shared", read("/sys/kernel/mm/transparent_hugepage/shmem_enabled")),
    ])
}

/// Returns the median. For an even number of values, it is the mean of the two middle ones. For no values, it is 0.
pub fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    match sorted.len() {
        0 => 0.0,
        n if n % 2 == 1 => sorted[n / 2],
        n => f64::midpoint(sorted[n / 2 - 1], sorted[n / 2]),
    }
}

/// Returns gigabytes (10^9 bytes) per second, or 0 if no time has passed.
pub fn gb_per_s(bytes: u64, over: Duration) -> f64 {
    if over.is_zero() { 0.0 } else { bytes as f64 / 1e9 / over.as_secs_f64() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_latency_beyond_the_scale_counts_as_the_largest() {
        let mut l = Latencies::default();
        l.note(Duration::from_secs(100_000));
        l.note(Duration::ZERO);
        let s = l.summary();
        assert_eq!((s["count"], s["p50"]), (2.0, 0.001));
        assert!(s["max"] >= MAX_LATENCY_NS as f64 / 1e3 * 0.999);
    }

    #[test]
    fn the_own_process_has_cpu_time_and_an_ended_one_has_none() {
        let own = std::process::id();
        assert!(cpu_seconds(own).is_some() && resident_bytes(own) > Some(1 << 20) && open_files(own) > Some(2));
        assert!(cpu_seconds(u32::MAX).is_none());
    }

    #[test]
    fn only_calls_with_bytes_have_a_throughput() {
        let mut calls = Latencies::default();
        calls.note(Duration::from_micros(100));
        let watch = Stopwatch::start(&[]);
        let busy = own_cpu_seconds();
        while own_cpu_seconds() - busy < 0.001 {}
        let (some, none) = (watch.sample(&calls, 1 << 20), watch.sample(&calls, 0));
        assert!(some["gb_per_s"] > 0.0 && some["cpu_s_per_gb"] > 0.0);
        assert!(!none.contains_key("gb_per_s") && (none["p50_us"] - 100.0).abs() < 0.2);
    }

    #[test]
    fn a_machine_has_processors_and_memory() {
        let machine = machine();
        assert!(machine["cpus"] != "0" && !machine["memory"].is_empty());
    }

    #[test]
    fn medians_of_odd_even_and_none() {
        assert_eq!(median(&[3.0, 1.0, 2.0]), 2.0);
        assert_eq!(median(&[4.0, 1.0, 2.0, 3.0]), 2.5);
        assert_eq!(median(&[]), 0.0);
    }
}
