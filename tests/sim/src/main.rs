//! `kvkeep-sim`: simulates clusters with many seeds.

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use clap::Parser;
use kvkeep_sim::{Bug, Scenario, SeedReport, run};
use parking_lot::Mutex;

/// Time between two lines of progress.
const PROGRESS_EVERY: Duration = Duration::from_secs(5);

/// Simulate a KVKeep cluster with failures of nodes, links and disks, and check that no acknowledged session is lost
///
/// Each seed is another cluster with other failures. The same seed always gives the same result.
#[derive(Parser)]
#[command(name = "kvkeep-sim", version)]
struct Args {
    /// Begin with this seed
    #[arg(long, default_value_t = 1)]
    first_seed: u64,
    /// Run this many seeds
    #[arg(long, default_value_t = 1000)]
    seeds: u64,
    /// Give the cluster a slow and failing archive, to which its sessions leave
    #[arg(long)]
    archive: bool,
    /// Simulate single servers with such an archive through backups, rebuilds, wrong clocks and a second cluster
    #[arg(long, conflicts_with = "archive")]
    disasters: bool,
    /// Add an admin who drains, removes and restores any node, and nodes that join and vanish
    #[arg(long, conflicts_with_all = ["archive", "disasters"])]
    admin: bool,
    /// Let an orchestrator move pods, lose and clone their volumes and set a wrong clock, as soon as the probes allow
    #[arg(long, conflicts_with_all = ["archive", "disasters", "admin"])]
    kubernetes: bool,
    /// Write the results of all seeds to this file
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Run this many seeds at the same time. Default: one per CPU
    #[arg(long)]
    threads: Option<usize>,
    /// Print all events. Useful with one seed
    #[arg(long, short)]
    verbose: bool,
    /// Break a rule of the protocol, and end with the first seed that notices it
    #[arg(long, hide = true)]
    plant: Option<Bug>,
}

impl Args {
    /// Returns the scenario, and its flag.
    fn scenario(&self) -> (Scenario, &'static str) {
        match self {
            Self { archive: true, .. } => (Scenario::Archive, " --archive"),
            Self { disasters: true, .. } => (Scenario::Disasters, " --disasters"),
            Self { admin: true, .. } => (Scenario::Admin, " --admin"),
            Self { kubernetes: true, .. } => (Scenario::Kubernetes, " --kubernetes"),
            _ => (Scenario::Replicas, ""),
        }
    }
}

fn main() -> ExitCode {
    let args = Args::parse();
    let threads = args.threads.unwrap_or_else(|| std::thread::available_parallelism().map_or(1, usize::from));
    let threads = if args.verbose { 1 } else { threads.max(1) };
    let (next, reports) = (AtomicU64::new(0), Mutex::new(Vec::new()));
    let began = Instant::now();
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while let Some(seed) = next_seed(&next, &args) {
                    let report = run(seed, args.scenario().0, args.plant, args.verbose);
                    print_violation(&report, &args);
                    if args.plant.is_some() && report.broken.is_some() {
                        next.store(args.seeds, Ordering::Relaxed);
                    }
                    reports.lock().push(report);
                }
            });
        }
        let mut printed = Instant::now();
        while (reports.lock().len() as u64) < args.seeds && next.load(Ordering::Relaxed) < args.seeds {
            std::thread::sleep(Duration::from_millis(50));
            if printed.elapsed() >= PROGRESS_EVERY {
                printed = Instant::now();
                eprintln!("{}", summary(&reports.lock(), &args, began.elapsed()));
            }
        }
    });
    let mut reports = reports.into_inner();
    reports.sort_by_key(|report| report.seed);
    eprintln!("{}", summary(&reports, &args, began.elapsed()));
    if let Some(path) = &args.json {
        let text = serde_json::to_string_pretty(&reports).expect("a report can be written as JSON");
        if let Err(error) = std::fs::write(path, text + "\n") {
            eprintln!("cannot write {}: {error}", path.display());
            return ExitCode::FAILURE;
        }
    }
    if reports.iter().any(|report| report.broken.is_some()) { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

fn next_seed(next: &AtomicU64, args: &Args) -> Option<u64> {
    let number = next.fetch_add(1, Ordering::Relaxed);
    (number < args.seeds).then(|| args.first_seed.wrapping_add(number))
}

fn print_violation(report: &SeedReport, args: &Args) {
    let Some(broken) = &report.broken else { return };
    let plant = match args.plant {
        Some(bug) => {
            format!(" --plant {}", clap::ValueEnum::to_possible_value(&bug).expect("it has a name").get_name())
        }
        None => String::new(),
    };
    let (seed, archive) = (report.seed, args.scenario().1);
    println!("seed {seed}, after {} ms: {broken}", report.simulated_ms);
    println!("  repeat it with: kvkeep-sim --first-seed {seed} --seeds 1 --verbose{archive}{plant}");
}

fn summary(reports: &[SeedReport], args: &Args, time: Duration) -> String {
    let broken = reports.iter().filter(|report| report.broken.is_some()).count();
    let (calls, hours) = reports.iter().fold((0, 0.0), |(calls, hours), report| {
        (calls + report.calls, hours + report.simulated_ms as f64 / 3_600_000.0)
    });
    let (departures, returns) =
        reports.iter().fold((0, 0), |(left, back), report| (left + report.departures, back + report.returns));
    let moves = if args.archive || args.disasters {
        format!(", {departures} departures, {returns} returns")
    } else {
        String::new()
    };
    format!(
        "{} of {} seeds in {:.0} s: {broken} violations, {calls} calls{moves}, {hours:.1} simulated hours",
        reports.len(),
        args.seeds,
        time.as_secs_f64(),
    )
}
