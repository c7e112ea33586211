//! Runs comparisons. All cases are measured in rounds, and each round has another random order. The results are medians of the
//! rounds. Ratios are computed within a round, so both values were measured within seconds. No round is left out.
//!
//! A command makes [`Case`]s, measures them with [`Report::measure`] and compares them with [`Report::ratio`].
//! [`Report::finish`] prints the table and writes the JSON. [`calls`] is the load of most cases, and [`Clients`] run in the
//! background.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use clap::Args;
pub use kvkeep_planner::report::write_json;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde::Serialize;
use tokio::task::JoinSet;

use crate::flags;
use crate::measure::{Latencies, Sample, Stopwatch, load_averages, machine, median};
use crate::progress::Progress;
use crate::trace::merge::TraceNotes;

/// Maximum number of rounds.
const MAX_ROUNDS: u32 = 1000;
/// Longest measurement, in milliseconds.
const MAX_WINDOW_MS: u64 = 600_000;

/// Flags of every comparison.
#[derive(Args, Clone, Debug, Serialize)]
pub struct RoundArgs {
    /// Number of rounds. Each measures every case once, in random order
    #[arg(long, visible_alias = "pairs", default_value_t = 9, help_heading = "Rounds")]
    pub rounds: u32,
    /// Duration of one measurement: milliseconds, or a duration such as 2s
    #[arg(long, default_value_t = 1000, value_name = "TIME", value_parser = flags::millis, help_heading = "Rounds")]
    pub window_ms: u64,
    /// Start no further round after this time: seconds, or a duration such as 5min
    #[arg(long, value_name = "TIME", value_parser = flags::seconds, help_heading = "Rounds")]
    pub max_seconds: Option<u64>,
    /// Seed of the random order [default: random, and reported]
    #[arg(long, help_heading = "Rounds")]
    pub seed: Option<u64>,
    /// Write the report to this file as JSON. `-` is standard output
    #[arg(long, value_name = "FILE", help_heading = "Output")]
    pub json: Option<PathBuf>,
}

impl RoundArgs {
    /// Checks the flags. The command needs at least `min_rounds` rounds.
    pub fn check(&self, min_rounds: u32) -> anyhow::Result<()> {
        ensure!(self.rounds >= min_rounds, "--rounds must be at least {min_rounds}");
        ensure!(self.rounds <= MAX_ROUNDS, "--rounds must be at most {MAX_ROUNDS}");
        ensure!((1..=MAX_WINDOW_MS).contains(&self.window_ms), "--window-ms must be 1 to {MAX_WINDOW_MS}");
        Ok(())
    }

    /// Returns the duration of one measurement.
    pub fn window(&self) -> Duration {
        Duration::from_millis(self.window_ms)
    }
}

/// Something that is measured.
pub struct Case<T> {
    /// Name, unique within a report.
    pub name: String,
    /// Group. Cases of the same group are measured one after the other.
    pub group: u8,
    /// Whether the run succeeds if this case fails.
    pub optional: bool,
    /// The data that the measurement needs.
    pub what: T,
}

impl<T> Case<T> {
    /// Makes a case of the first group that must succeed.
    pub fn new(name: impl Into<String>, what: T) -> Self {
        Self { name: name.into(), group: 0, optional: false, what }
    }
}

/// The results of a command. The schema of the JSON is `kvkeep.bench.COMMAND`.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    schema: String,
    version: u32,
    /// The flags of the command.
    settings: serde_json::Value,
    machine: BTreeMap<&'static str, String>,
    /// Load averages over 1, 5 and 15 minutes, before and after.
    load_averages: [[f64; 3]; 2],
    /// Seed of the random order.
    seed: Option<u64>,
    rounds: Vec<Round>,
    /// The cases by name.
    pub cases: Vec<Measured>,
    /// Ratios between two cases.
    pub ratios: Vec<Ratio>,
    /// Values that depend on several cases.
    pub figures: BTreeMap<String, f64>,
    /// Versions of the programs that were measured.
    pub versions: BTreeMap<String, String>,
    /// Cases that were not measured, with the reason.
    pub skipped: BTreeMap<String, String>,
    /// How the trace was read, if the command has one.
    #[serde(flatten)]
    pub trace: Option<TraceNotes>,
    /// Further fields of the JSON, which only one command has.
    #[serde(flatten)]
    pub details: BTreeMap<&'static str, serde_json::Value>,
}

#[derive(Debug, Serialize)]
struct Round {
    load_average: f64,
    order: Vec<String>,
}

/// The results of one case.
#[derive(Debug, Default, Serialize)]
pub struct Measured {
    /// Name of the case.
    pub name: String,
    /// Median of each value.
    pub medians: Sample,
    /// Values of each round. `null`: the case failed.
    pub samples: Vec<Option<Sample>>,
    #[serde(skip)]
    optional: bool,
}

/// A value of one case, divided by that of another one within each round.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Ratio {
    /// The case that is compared.
    pub of: String,
    /// The case that it is compared with.
    pub over: String,
    /// Name of the value.
    pub number: String,
    /// Median of the rounds.
    pub median: f64,
    /// Lowest ratio.
    pub min: f64,
    /// Highest ratio.
    pub max: f64,
    /// The ratio of each round in which both were measured.
    pub pairs: Vec<f64>,
}

impl Report {
    /// Makes an empty report for a command with these flags.
    pub fn new(command: &str, settings: &impl Serialize) -> anyhow::Result<Self> {
        Ok(Self {
            schema: format!("kvkeep.bench.{command}"),
            version: 2,
            settings: serde_json::to_value(settings).context("the flags as JSON")?,
            machine: machine(),
            load_averages: [load_averages(); 2],
            ..Self::default()
        })
    }

    /// Measures all cases in each round. If a case fails, it is not measured again.
    pub async fn measure<T>(
        &mut self,
        args: &RoundArgs,
        cases: &mut [Case<T>],
        mut measure: impl AsyncFnMut(&mut T, Duration) -> anyhow::Result<Sample>,
    ) {
        let (began, first) = (Instant::now(), self.cases.len());
        let mut rng = StdRng::seed_from_u64(*self.seed.get_or_insert_with(|| args.seed.unwrap_or_else(rand::random)));
        self.cases.extend(cases.iter().map(|case| Measured {
            name: case.name.clone(),
            optional: case.optional,
            ..Measured::default()
        }));
        // A short round that is not recorded fills caches and opens connections. A single round is recorded as it is.
        for number in u32::from(args.rounds == 1)..=args.rounds {
            if number > 1 && args.max_seconds.is_some_and(|seconds| began.elapsed().as_secs() >= seconds) {
                eprintln!("out of time after {} of {} rounds", number - 1, args.rounds);
                break;
            }
            let window = if number == 0 { args.window() / 5 } else { args.window() };
            let (load_average, round) = (load_averages()[0], Instant::now());
            let order = draw(&cases.iter().map(|case| case.group).collect::<Vec<_>>(), &mut rng);
            let mut progress = Progress::new("cases", Some(cases.len() as u64));
            for (done, &n) in (0..).zip(&order) {
                let measured = &mut self.cases[first + n];
                progress.show(done, || measured.name.clone());
                let mut sample = None;
                if !self.skipped.contains_key(&measured.name) {
                    match measure(&mut cases[n].what, window).await {
                        Ok(numbers) => sample = Some(numbers),
                        Err(why) => {
                            eprintln!("{} fails: {why:#}", measured.name);
                            self.skipped.insert(measured.name.clone(), format!("failed: {why:#}"));
                        }
                    }
                }
                if number > 0 {
                    measured.samples.push(sample);
                }
            }
            drop(progress);
            let name = if number == 0 { "warm-up".to_owned() } else { format!("round {number} of {}", args.rounds) };
            eprintln!("{name}: {:.1} s, load average {load_average:.1}", round.elapsed().as_secs_f64());
            if number > 0 {
                let order = order.iter().map(|n| cases[*n].name.clone()).collect();
                self.rounds.push(Round { load_average, order });
            }
        }
        self.cases[first..].iter_mut().for_each(Measured::summarize);
    }

    /// Adds a case that was measured once.
    pub fn add(&mut self, name: impl Into<String>, sample: Sample) {
        let samples = vec![Some(sample.clone())];
        self.cases.push(Measured { name: name.into(), medians: sample, samples, optional: false });
    }

    fn case(&self, name: &str) -> Option<&Measured> {
        self.cases.iter().find(|case| case.name == name)
    }

    /// Returns the median of a value. `None`: it was not measured.
    pub fn median(&self, case: &str, number: &str) -> Option<f64> {
        self.case(case)?.medians.get(number).copied()
    }

    /// Computes the ratio of two cases for each round that has both.
    pub fn ratio(&mut self, of: &str, over: &str, number: &str) {
        let (Some(dividend), Some(divisor)) = (self.case(of), self.case(over)) else { return };
        let rounds = dividend.samples.iter().zip(&divisor.samples);
        let pair =
            |(a, b): (&Option<Sample>, &Option<Sample>)| Some(a.as_ref()?.get(number)? / b.as_ref()?.get(number)?);
        let pairs: Vec<f64> = rounds.filter_map(pair).filter(|ratio| ratio.is_finite()).collect();
        if let Some((min, max)) = range(&pairs) {
            let (of, over, number) = (of.to_owned(), over.to_owned(), number.to_owned());
            self.ratios.push(Ratio { of, over, number, median: median(&pairs), min, max, pairs });
        }
    }

    /// Divides a value of each wanted case by that of one case, and adds the ratio to the case as a new value.
    pub fn number_over(&mut self, over: &str, number: &str, name: &'static str, wanted: impl Fn(&str) -> bool) {
        let Some(divisor) = self.case(over) else { return };
        let values: Vec<Option<f64>> =
            divisor.samples.iter().map(|sample| sample.as_ref()?.get(number).copied()).collect();
        for case in self.cases.iter_mut().filter(|case| wanted(&case.name)) {
            for (sample, over) in case.samples.iter_mut().zip(&values) {
                if let (Some(sample), Some(over)) = (sample, over)
                    && let Some(value) = sample.get(number)
                {
                    sample.insert(name, value / over);
                }
            }
            case.summarize();
        }
    }

    /// Prints the tables and writes the JSON. Returns an error if a case failed that is not optional.
    pub fn finish(mut self, json: Option<&Path>) -> anyhow::Result<()> {
        self.load_averages[1] = load_averages();
        eprintln!("\n{}", self.text());
        write_json(&self, json)?;
        ensure!(self.cases.iter().any(|case| !case.medians.is_empty()), "nothing was measured");
        let failed = |case: &&Measured| !case.optional && self.skipped.contains_key(&case.name);
        let failed: Vec<_> = self.cases.iter().filter(failed).map(|case| case.name.as_str()).collect();
        ensure!(failed.is_empty(), "these cases failed: {}", failed.join("; "));
        Ok(())
    }

    /// Returns the report as text.
    pub fn text(&self) -> String {
        let names: BTreeSet<_> = self.cases.iter().flat_map(|case| case.medians.keys().copied()).collect();
        let mut rows = vec![vec![String::new()]];
        rows[0].extend(names.iter().map(|name| title(name)));
        for case in &self.cases {
            let cell = |name: &&str| case.medians.get(*name).map_or("-".to_owned(), |value| case.cell(name, *value));
            rows.push(std::iter::once(case.name.clone()).chain(names.iter().map(cell)).collect());
        }
        // The longer side becomes the rows.
        if names.len() > self.cases.len() {
            rows = (0..=names.len()).map(|n| rows.iter().map(|row| row[n].clone()).collect()).collect();
        }
        let mut out = table(&rows);
        if !self.ratios.is_empty() {
            let mut rows = vec![["ratio", "of", "median", "lowest..highest", "above 1 in"].map(str::to_owned).to_vec()];
            rows.extend(self.ratios.iter().map(|r| {
                let above = r.pairs.iter().filter(|pair| **pair > 1.0).count();
                vec![
                    format!("{} / {}", r.of, r.over),
                    title(&r.number),
                    format!("{:.2}", r.median),
                    format!("{:.2}..{:.2}", r.min, r.max),
                    format!("{above} of {}", r.pairs.len()),
                ]
            }));
            out += &format!("\n{}", table(&rows));
        }
        out.extend(self.figures.iter().map(|(name, value)| format!("{name}: {}\n", short(*value))));
        out.extend(self.skipped.iter().map(|(what, why)| format!("SKIPPED {what}: {why}\n")));
        let [before, after] = self.load_averages;
        let rounds = self.cases.iter().map(|case| case.samples.len()).max().unwrap_or(0);
        let rounds = if rounds > 1 { format!("medians of {rounds} rounds; ") } else { String::new() };
        out += &format!("{rounds}load average {:.1} before, {:.1} after; ", before[0], after[0]);
        out + &format!("{} x {}\n", self.machine["cpus"], self.machine["cpu"])
    }
}

impl Measured {
    fn values(&self, name: &str) -> Vec<f64> {
        self.samples.iter().flatten().filter_map(|sample| sample.get(name).copied()).collect()
    }

    fn summarize(&mut self) {
        let names: BTreeSet<_> = self.samples.iter().flatten().flat_map(|sample| sample.keys().copied()).collect();
        self.medians = names.into_iter().map(|name| (name, median(&self.values(name)))).collect();
    }

    /// Formats a cell. Throughput also has its range, because it varies most.
    fn cell(&self, name: &str, median: f64) -> String {
        match range(&self.values(name)) {
            Some((min, max)) if name == "gb_per_s" && self.samples.len() > 1 => {
                format!("{} ({}..{})", short(median), short(min), short(max))
            }
            _ => short(median),
        }
    }
}

/// Returns a random order. The cases of a group stay together.
fn draw(groups: &[u8], rng: &mut StdRng) -> Vec<usize> {
    let mut order: Vec<_> = (0..groups.len()).collect();
    order.shuffle(rng);
    let first: u8 = rng.random();
    order.sort_by_key(|n| groups[*n] ^ first);
    order
}

fn range(values: &[f64]) -> Option<(f64, f64)> {
    Some((values.iter().copied().reduce(f64::min)?, values.iter().copied().reduce(f64::max)?))
}

/// Returns the title of a value in a table.
fn title(name: &str) -> String {
    name.replace("_per_", "/").replace('_', " ").replace("gb", "GB").replace("mb", "MB").replace("pct", "%")
}

/// Formats a number with about three digits.
fn short(value: f64) -> String {
    match value.abs() {
        whole if whole >= 100.0 || whole.fract() == 0.0 => format!("{value:.0}"),
        ten if ten >= 10.0 => format!("{value:.1}"),
        one if one >= 0.1 => format!("{value:.2}"),
        _ => format!("{value:.4}"),
    }
}

/// Aligns the columns: the first one to the left, the others to the right.
fn table(rows: &[Vec<String>]) -> String {
    let width = |n: usize| rows.iter().map(|row| row[n].chars().count()).max().unwrap_or(0);
    let widths: Vec<_> = (0..rows[0].len()).map(width).collect();
    let mut out = String::new();
    for row in rows {
        out += &format!("{:<1$}", row[0], widths[0]);
        out.extend(row.iter().zip(&widths).skip(1).map(|(cell, width)| format!("  {cell:>width$}")));
        out.push('\n');
    }
    out
}

/// Clients in the background. Each makes one call after the other until it is stopped.
#[derive(Default)]
pub struct Clients {
    stop: Arc<AtomicBool>,
    running: JoinSet<anyhow::Result<(Latencies, u64)>>,
}

impl Clients {
    /// Starts a client. Its calls start at least `every` apart. Each returns the number of bytes that it moved.
    pub fn start<Fut>(&mut self, every: Duration, mut call: impl FnMut() -> Fut + Send + 'static)
    where
        Fut: Future<Output = anyhow::Result<u64>> + Send + 'static,
    {
        let stop = Arc::clone(&self.stop);
        self.running.spawn(async move {
            let (mut latencies, mut bytes) = (Latencies::default(), 0);
            while latencies.count() == 0 || !stop.load(Ordering::Relaxed) {
                let began = Instant::now();
                bytes += call().await?;
                latencies.note(began.elapsed());
                // Sleeping takes at least a millisecond, so do not sleep for zero.
                if !every.is_zero() {
                    tokio::time::sleep_until((began + every).into()).await;
                }
            }
            Ok((latencies, bytes))
        });
    }

    /// Waits for the running calls. Returns the latencies of all calls and the number of moved bytes.
    pub async fn stop(mut self) -> anyhow::Result<(Latencies, u64)> {
        self.stop.store(true, Ordering::Relaxed);
        let (mut latencies, mut bytes) = (Latencies::default(), 0);
        while let Some(client) = self.running.join_next().await {
            let (more, moved) = client.context("a client panicked")??;
            latencies.add(&more);
            bytes += moved;
        }
        Ok((latencies, bytes))
    }
}

/// Runs this many clients for one window. CPU time includes this process and the servers.
pub async fn calls<Fut>(
    window: Duration,
    clients: usize,
    servers: &[u32],
    call: impl Fn(usize) -> Fut + Clone + Send + 'static,
) -> anyhow::Result<Sample>
where
    Fut: Future<Output = anyhow::Result<u64>> + Send + 'static,
{
    let (watch, mut running) = (Stopwatch::start(servers), Clients::default());
    for client in 0..clients {
        let call = call.clone();
        running.start(Duration::ZERO, move || call(client));
    }
    tokio::time::sleep(window).await;
    let (latencies, bytes) = running.stop().await?;
    Ok(watch.sample(&latencies, bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args(rounds: u32) -> RoundArgs {
        RoundArgs { rounds, window_ms: 1, max_seconds: None, seed: Some(1), json: None }
    }

    #[test]
    fn every_case_is_drawn_once_and_groups_stay_together() {
        let groups = [0, 1, 0, 1, 1];
        let mut rng = StdRng::seed_from_u64(crate::seeds::seed_or(1));
        let mut first = BTreeSet::new();
        for _ in 0..100 {
            let order = draw(&groups, &mut rng);
            let mut sorted = order.clone();
            sorted.sort_unstable();
            assert_eq!(sorted, [0, 1, 2, 3, 4]);
            assert_eq!(order.windows(2).filter(|pair| groups[pair[0]] != groups[pair[1]]).count(), 1);
            first.insert(order[0]);
        }
        assert_eq!(first.len(), 5, "any of them may be first");
    }

    /// The divisor is slow in the second round, and both are slow in the third.
    #[tokio::test]
    async fn ratios_are_formed_within_a_round_and_not_of_medians() {
        let mut report = Report::new("test", &()).unwrap();
        let mut cases = [Case::new("a", vec![20.0, 200.0, 200.0, 0.0]), Case::new("b", vec![10.0, 10.0, 100.0, 0.0])];
        let next = async |left: &mut Vec<f64>, _| Ok(Sample::from([("gb_per_s", left.pop().unwrap())]));
        report.measure(&args(3), &mut cases, next).await;
        report.ratio("a", "b", "gb_per_s");
        report.ratio("a", "c", "gb_per_s");
        assert_eq!(report.ratios.len(), 1, "what was not measured gives no ratio");
        let ratio = &report.ratios[0];
        assert_eq!((ratio.median, ratio.min, ratio.max), (2.0, 2.0, 20.0));
        assert_eq!(report.median("a", "gb_per_s"), Some(200.0));
        report.number_over("b", "gb_per_s", "over_b", |name| name == "a");
        assert_eq!((report.median("a", "over_b"), report.median("b", "over_b")), (Some(2.0), None));
        let text = report.text();
        assert!(text.contains("a / b") && text.contains("2.00..20.00") && text.contains("3 of 3"), "{text}");
    }

    #[tokio::test]
    async fn a_case_that_fails_is_named_and_the_others_go_on() {
        for optional in [false, true] {
            let mut report = Report::new("test", &()).unwrap();
            // One use is for the warm-up.
            let mut cases = [Case::new("good", 10), Case { optional, ..Case::new("bad", 2) }];
            let use_up = async |left: &mut u32, _| {
                *left = left.checked_sub(1).context("worn out")?;
                Ok(Sample::from([("calls", 1.0)]))
            };
            report.measure(&args(3), &mut cases, use_up).await;
            let measured = |n: usize| report.cases[n].samples.iter().map(Option::is_some).collect::<Vec<_>>();
            assert_eq!((measured(0), measured(1)), (vec![true; 3], vec![true, false, false]));
            assert_eq!(report.skipped["bad"], "failed: worn out");
            assert_eq!(report.finish(None).is_ok(), optional);
        }
    }

    #[tokio::test]
    async fn calls_are_counted_and_background_clients_end() {
        let (mut beside, began) = (Clients::default(), Instant::now());
        beside.start(Duration::from_millis(2), || async { Ok(1) });
        let sample = calls(Duration::from_millis(20), 2, &[], |_| async {
            tokio::time::sleep(Duration::from_millis(1)).await;
            Ok(1_000)
        });
        let sample = sample.await.unwrap();
        assert!(sample["calls"] >= 2.0 && sample["p50_us"] >= 1000.0 && sample["gb_per_s"] > 0.0);
        let (latencies, done) = beside.stop().await.unwrap();
        assert!(done > 0 && u128::from(done) <= began.elapsed().as_millis() / 2 && latencies.count() == done);
    }
}
