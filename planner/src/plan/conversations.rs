//! `plan-conversations`: what many users cost if a database has their messages and KVKeep only caches their KV cache, and for how long
//! that is worth it. docs/operation/sizing.md explains the assumptions.

use clap::Args;
use serde::Serialize;

use super::settings::{MONTH_DAYS, Setup};
use super::sheet::{Sheet, Term};
use super::units::{GIB, Unit};
use super::users::{
    DAY_S, PRICES, UsersArgs, any, compute_price, input, positive, print_choices, print_figures, returns_after, time,
};

const HOUR_S: f64 = 3600.0;
const MONTH_S: f64 = MONTH_DAYS * DAY_S;
/// The times that can be recommended, in hours.
const ROUND_HOURS: [u32; 15] = [1, 2, 3, 4, 6, 8, 12, 24, 48, 72, 168, 336, 720, 2160, 8760];
/// The share of a processor that the busiest hour may use, and of NVMe that blocks may.
const CPU_SHARE: f64 = 0.5;
const NVME_SHARE: f64 = 0.85;
/// `node.price` is for this many cores, on which `--node-rate` was measured.
const NODE_CORES: f64 = 2.0;
/// The database has a standby.
const DATABASE_COPIES: f64 = 2.0;

/// Flags of `kvkeep-bench plan-conversations`.
#[derive(Args, Clone, Debug)]
#[command(after_help = kvkeep_help::examples(&[
    "kvkeep-bench plan-conversations --model llama-3.1-8b --users 100M",
    "kvkeep-bench plan-conversations --model qwen3-32b --users 50k --tokens 60k --returning 80%",
]))]
pub struct ConversationPlanCommand {
    #[command(flatten)]
    users: UsersArgs,
    /// Compare these times for which KV cache is kept after its last use with the recommended one
    #[arg(long, value_name = "TIMES", value_delimiter = ',', default_value = "1day,7days", value_parser = time)]
    keep_blocks: Vec<f64>,
    /// Turns for each CPU-second of a gateway. The default was measured
    #[arg(long, value_name = "NUMBER", default_value = "320", value_parser = positive(Unit::Number), help_heading = PRICES)]
    gateway_turns: f64,
    /// Turns for each CPU-second of the database. The default was measured with PostgreSQL
    #[arg(long, value_name = "NUMBER", default_value = "490", value_parser = positive(Unit::Number), help_heading = PRICES)]
    database_turns: f64,
    /// Bytes of the database for a turn, beyond 4 for each token. The default was measured with PostgreSQL
    #[arg(long, value_name = "NUMBER", default_value = "2300", value_parser = any(Unit::Number), help_heading = PRICES)]
    turn_bytes: f64,
    /// Price of one GiB of the database's disks per month
    #[arg(long, value_name = "PRICE", default_value = "0.08", value_parser = any(Unit::Dollars), help_heading = PRICES)]
    database_price: f64,
    /// KV cache that one node stores and loads. The default was measured on two cores
    #[arg(long, value_name = "RATE", default_value = "1.12GB/s", value_parser = positive(Unit::BytesPerSecond), help_heading = PRICES)]
    node_rate: f64,
}

#[derive(Serialize)]
struct ConversationPlan {
    figures: Sheet,
    /// The cheapest time, in seconds. 0: storing no KV cache is cheapest.
    recommended_keep_blocks: f64,
    /// One for each time, beginning with 0.
    choices: Vec<Sheet>,
}

impl ConversationPlanCommand {
    fn plan(&self, setup: &Setup) -> ConversationPlan {
        let flags = [
            ("gateway_turns", Unit::Number, self.gateway_turns),
            ("database_turns", Unit::Number, self.database_turns),
            ("turn_bytes", Unit::Bytes, self.turn_bytes),
            ("database_price", Unit::Dollars, self.database_price),
            ("node_rate", Unit::BytesPerSecond, self.node_rate),
        ];
        let figures = fixed_figures(self.users.inputs(setup, &flags));
        let given = self.keep_blocks.iter().map(|time| time.min(self.users.retention)).chain([0.0]);
        let round = ROUND_HOURS.map(|hours| (f64::from(hours) * HOUR_S).min(self.users.retention));
        let cost = |time: &f64| choice(&figures, *time).value("cost.total");
        let cheapest = round.into_iter().chain(given.clone()).min_by(|a, b| cost(a).total_cmp(&cost(b))).unwrap_or(0.0);
        let mut times: Vec<_> = given.chain([cheapest]).collect();
        times.sort_by(f64::total_cmp);
        times.dedup();
        let choices = times.into_iter().map(|time| choice(&figures, time)).collect();
        ConversationPlan { figures, recommended_keep_blocks: cheapest, choices }
    }
}

/// Adds the figures that do not depend on how long the KV cache is kept.
fn fixed_figures(mut s: Sheet) -> Sheet {
    use Unit::*;
    s.compute("peak_turns", Number, "turns per second at the peak", |s| {
        s.term("sessions_per_s") * s.term("peak") * s.term("turns")
    });
    s.compute("gateway_cores", Count, "cores for the gateways", |s| {
        (s.term("peak_turns") / s.term("gateway_turns") / CPU_SHARE).ceil()
    });
    s.compute("database_cores", Count, "cores for the database", |s| {
        (s.term("peak_turns") / s.term("database_turns") / CPU_SHARE).ceil()
    });
    s.compute("database_bytes", Bytes, "size of the database", |s| {
        s.term("sessions_per_s")
            * s.term("retention")
            * (s.term("tokens") * 4.0 + s.term("turns") * s.term("turn_bytes"))
    });
    s.compute("cost.messages", Dollars, "gateways, database and standby, per month", |s| {
        (s.term("gateway_cores") + s.term("database_cores") * DATABASE_COPIES) / NODE_CORES
            * s.term("node.price")
            * (MONTH_S / HOUR_S)
            + s.term("database_bytes") * DATABASE_COPIES / GIB * s.term("database_price")
    });
    s.compute("writes", BytesPerSecond, "writes to NVMe, on average", |s| {
        s.term("sessions_per_s") * s.term("kv_bytes") / s.term("codec.ratio")
    });
    // Each turn repeats those before it. This is their sum, in whole sessions.
    s.compute("repeats", Number, "", |s| ((s.term("turns") - 1.0) / 2.0).max(0.0));
    s.compute("break_even", Seconds, "time on NVMe that costs one recomputation", |s| {
        compute_price(s) * MONTH_S
            / (s.term("kv_bytes") / s.term("codec.ratio") / NVME_SHARE / GIB * s.term("nvme.price"))
    });
    s
}

/// Returns the figures for one time after the last use of a session.
fn choice(figures: &Sheet, keep_blocks: f64) -> Sheet {
    use Unit::*;
    let mut s = figures.clone();
    let [stores, misses_turns] =
        [keep_blocks > 0.0, keep_blocks < s.value("duration") / (s.value("turns") - 1.0).max(1.0)].map(f64::from);
    input(&mut s, "keep_blocks", Seconds, keep_blocks, "Time for which the KV cache is kept.");
    s.compute("recomputed", Share, "returns that are computed again", |s| returns_after(s, "keep_blocks"));
    // A session grows during its turns, and a return keeps it once more. Disks that are too small would wear out before their time.
    s.compute("nvme_bytes", Bytes, "NVMe", |s| {
        let held = s.term("duration") / 2.0 + s.term("keep_blocks") * (s.term("returning") + 1.0);
        let at_peak = s.term("duration") * s.term("peak");
        s.term("writes") * (held.max(at_peak) / NVME_SHARE).max(Term::from(DAY_S) / s.term("nvme.endurance")) * stores
    });
    s.compute("nodes", Count, "nodes", |s| {
        let moved = s.term("sessions_per_s")
            * s.term("peak")
            * s.term("kv_bytes")
            * (s.term("repeats") + s.term("returning") + 1.0);
        (moved / s.term("node_rate") * stores).max(s.term("nvme_bytes") / s.term("nvme")).ceil()
    });
    s.compute("cost.nodes", Dollars, "nodes and their NVMe", |s| {
        s.term("nodes") * s.term("node.price") * (MONTH_S / HOUR_S) + s.term("nvme_bytes") / GIB * s.term("nvme.price")
    });
    s.compute("cost.gpus", Dollars, "recomputing", |s| {
        s.term("sessions_per_s")
            * MONTH_S
            * (s.term("repeats") * misses_turns + s.term("returning") * s.term("recomputed"))
            * compute_price(s)
    });
    s.compute("cost.total", Dollars, "with the messages", |s| {
        s.term("cost.nodes") + s.term("cost.gpus") + s.term("cost.messages")
    });
    Sheet(s.0.split_off(figures.0.len()))
}

impl ConversationPlan {
    fn print(&self) {
        let hours = |seconds: f64| Unit::Number.show(seconds / HOUR_S);
        print_figures(&self.figures);
        print_choices("hours for which KV cache is kept", |choice| hours(choice.value("keep_blocks")), &self.choices);
        match self.recommended_keep_blocks {
            0.0 => {
                println!("\nRecomputing every turn is cheapest. Stored KV cache would only buy a faster first token.")
            }
            time if time >= self.figures.value("retention") => println!("\nKeep KV cache as long as its session."),
            time => println!(
                "\nKeep KV cache for {} h after its last use. For later returns, recomputing is cheaper.",
                hours(time)
            ),
        }
    }
}

/// Runs `kvkeep-bench plan-conversations`.
pub fn command(command: &ConversationPlanCommand) -> anyhow::Result<bool> {
    command.users.report(&command.plan(&command.users.setup()?), ConversationPlan::print)
}
