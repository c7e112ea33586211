//! `plan-archive`: what the sessions of many users cost in object storage, depending on how long their KV cache is kept, and how many
//! nodes they need. It simulates nothing, so it needs no trace. docs/operation/sizing.md explains its assumptions.

use clap::Args;
use kvkeep_core::session::MAX_MANIFESTS_BLOCKS;
use serde::Serialize;

use super::settings::{MAX_NODES, MONTH_DAYS, Setup};
use super::sheet::{Sheet, Term};
use super::units::{GIB, Unit};
use super::users::{
    DAY_S, PRICES, UsersArgs, any, compute_price, input, positive, print_choices, print_figures, returns_after, time,
};

/// The size at which an upload begins another object.
const OBJECT_BYTES: f64 = (32 << 20) as f64;
/// The defaults of `archive.max_active_sessions` and `archive.max_objects`, and the share of a limit at which sessions leave.
const MAX_ACTIVE: f64 = 800_000.0;
const MAX_OBJECTS: f64 = 524_288.0;
const LIMIT_SHARE: f64 = 0.9;
/// The default of `archive.nvme_percent`, and of `cluster.copies`.
const NVME_SHARE: f64 = 0.8;
const COPIES: f64 = 2.0;
/// Raft commands for a turn: its append, the record of its upload, and a share of those for opening, leaving and returning.
const CHANGES_PER_TURN: f64 = 3.0;

/// Flags of `kvkeep-bench plan-archive`.
#[derive(Args, Clone, Debug)]
#[command(after_help = kvkeep_help::examples(&[
    "kvkeep-bench plan-archive --model llama-3.1-8b --users 100M",
    "kvkeep-bench plan-archive --model qwen3-32b --users 50k --keep-blocks 2days,90days",
]))]
pub struct ArchivePlanCommand {
    #[command(flatten)]
    users: UsersArgs,
    /// Compare these values of archive.keep_blocks_ms with keeping the KV cache as long as the session
    #[arg(long, value_name = "TIMES", value_delimiter = ',', default_value = "1day,7days,30days", value_parser = time)]
    keep_blocks: Vec<f64>,
    /// Price of one GiB of object storage per month
    #[arg(long, value_name = "PRICE", default_value = "0.023", value_parser = any(Unit::Dollars), help_heading = PRICES)]
    storage_price: f64,
    /// Price of a million puts or listings
    #[arg(long, value_name = "PRICE", default_value = "5", value_parser = any(Unit::Dollars), help_heading = PRICES)]
    put_price: f64,
    /// Price of a million gets
    #[arg(long, value_name = "PRICE", default_value = "0.4", value_parser = any(Unit::Dollars), help_heading = PRICES)]
    get_price: f64,
    /// KV cache that one node stores and uploads. The default was measured on two cores
    #[arg(long, value_name = "RATE", default_value = "140MB/s", value_parser = positive(Unit::BytesPerSecond), help_heading = PRICES)]
    upload_rate: f64,
    /// Changes of sessions that one cluster makes per second. The default was measured with three nodes on two cores
    #[arg(long, value_name = "NUMBER", default_value = "5120", value_parser = positive(Unit::Number), help_heading = PRICES)]
    cluster_changes: f64,
}

/// The limits of one cluster: the figure with the share of it that the users take, and its name.
const LIMITS: [(&str, &str); 6] = [
    ("load.uploads", "the upload rate of 64 nodes"),
    ("load.nvme", "the NVMe of 64 nodes"),
    ("load.objects", "archive.max_objects on 64 nodes"),
    ("load.changes", "the changes per second of the raft group"),
    ("load.sessions", "archive.max_active_sessions"),
    ("load.blocks", "the blocks in the active sessions"),
];

#[derive(Serialize)]
struct ArchivePlan {
    figures: Sheet,
    first_limit: &'static str,
    /// One for each time for which the KV cache is kept.
    choices: Vec<Sheet>,
}

impl ArchivePlanCommand {
    fn inputs(&self, setup: &Setup) -> Sheet {
        self.users.inputs(
            setup,
            &[
                ("storage_price", Unit::Dollars, self.storage_price),
                ("put_price", Unit::Dollars, self.put_price),
                ("get_price", Unit::Dollars, self.get_price),
                ("upload_rate", Unit::BytesPerSecond, self.upload_rate),
                ("cluster_changes", Unit::Number, self.cluster_changes),
            ],
        )
    }

    fn plan(&self, setup: &Setup) -> ArchivePlan {
        let figures = cluster_figures(self.inputs(setup));
        let load = |limit: &&(&str, &str)| figures.value(limit.0);
        let first_limit = LIMITS.iter().max_by(|a, b| load(a).total_cmp(&load(b))).map_or("", |limit| limit.1);
        let mut times: Vec<_> = self
            .keep_blocks
            .iter()
            .copied()
            .filter(|time| *time < self.users.retention)
            .chain([self.users.retention])
            .collect();
        times.sort_by(f64::total_cmp);
        ArchivePlan { choices: times.into_iter().map(|time| choice(&figures, time)).collect(), figures, first_limit }
    }
}

/// Adds the figures that do not depend on how long the KV cache is kept.
fn cluster_figures(mut s: Sheet) -> Sheet {
    use Unit::*;
    s.compute("stored_sessions", Number, "sessions in the archive", |s| s.term("sessions_per_s") * s.term("retention"));
    s.compute("active_sessions", Number, "active sessions at the peak", |s| {
        s.term("sessions_per_s") * s.term("peak") * s.term("duration")
    });
    s.compute("token_bytes", Bytes, "its token ids and its record", |s| s.term("tokens") * 4.0 + 1024.0);
    s.compute("objects", Number, "its objects", |s| {
        s.term("kv_bytes") / s.term("codec.ratio") / OBJECT_BYTES + s.term("turns")
    });
    s.compute("peak_uploads", BytesPerSecond, "new KV cache at the peak", |s| {
        s.term("sessions_per_s") * s.term("peak") * s.term("kv_bytes")
    });
    s.compute("load.uploads", Number, "", |s| s.term("peak_uploads") / s.term("upload_rate") / MAX_NODES);
    s.compute("load.nvme", Number, "", |s| {
        s.term("active_sessions") * s.term("kv_bytes") * COPIES / NVME_SHARE / s.term("nvme") / MAX_NODES
    });
    s.compute("load.objects", Number, "", |s| {
        s.term("active_sessions") * s.term("objects") / (MAX_OBJECTS * LIMIT_SHARE) / MAX_NODES
    });
    s.compute("load.changes", Number, "", |s| {
        s.term("sessions_per_s") * s.term("peak") * s.term("turns") * CHANGES_PER_TURN / s.term("cluster_changes")
    });
    s.compute("load.sessions", Number, "", |s| s.term("active_sessions") / MAX_ACTIVE);
    s.compute("load.blocks", Number, "", |s| {
        s.term("active_sessions") * s.term("tokens")
            / s.term("engine.block")
            / (MAX_MANIFESTS_BLOCKS as f64 * LIMIT_SHARE)
    });
    let largest = |s: &Sheet, limits: &[(&str, &str)]| {
        limits.iter().map(|(name, _)| s.term(name)).reduce(Term::max).unwrap_or(0.0.into())
    };
    s.compute("clusters", Count, "clusters", |s| largest(s, &LIMITS).ceil());
    s.compute("nodes", Count, "nodes", |s| (largest(s, &LIMITS[..3]) * MAX_NODES).ceil().max(s.term("clusters") * 3.0));
    s.compute("users_per_cluster", Number, "users that one cluster can serve", |s| {
        s.term("users") / largest(s, &LIMITS)
    });
    s.compute("cost.nodes", Dollars, "nodes and their NVMe, per month", |s| {
        s.term("nodes") * (s.term("node.price") * (24.0 * MONTH_DAYS) + s.term("nvme") / GIB * s.term("nvme.price"))
    });
    s
}

/// Returns the figures for one value of `archive.keep_blocks_ms`, after those that they depend on.
fn choice(figures: &Sheet, keep_blocks: f64) -> Sheet {
    use Unit::*;
    let mut s = figures.clone();
    let month_s = MONTH_DAYS * DAY_S;
    let drops = f64::from(u8::from(keep_blocks < s.value("retention")));
    input(&mut s, "keep_blocks", Seconds, keep_blocks, "Time for which the KV cache is kept.");
    s.compute("stored_bytes", Bytes, "size of the archive", |s| {
        s.term("sessions_per_s") * s.term("keep_blocks") * s.term("kv_bytes") / s.term("codec.ratio")
            + s.term("stored_sessions") * s.term("token_bytes")
    });
    s.compute("recomputed", Share, "returns that find only token ids", |s| returns_after(s, "keep_blocks"));
    // A look at a folder takes four listings. A session needs four looks, two marks, eight requests for its deletion, and one for each turn
    // at worst. A return adds four looks and two marks, and dropping the blocks five looks and four puts.
    s.compute("puts_per_s", Number, "puts and listings per second", |s| {
        s.term("sessions_per_s")
            * (s.term("objects") + s.term("turns") + s.term("returning") * 18.0 + (26.0 + 24.0 * drops))
    });
    // Each object is read back before its blocks leave, and its expiry reads its head. A return reads its head, its token ids and the whole object.
    s.compute("gets_per_s", Number, "gets per second", |s| {
        s.term("sessions_per_s")
            * s.term("objects")
            * (s.term("returning") * (Term::from(1.0) - s.term("recomputed")) * 3.0 + 2.0)
    });
    s.compute("cost.storage", Dollars, "storage", |s| s.term("stored_bytes") / GIB * s.term("storage_price"));
    s.compute("cost.requests", Dollars, "requests", |s| {
        (s.term("puts_per_s") * s.term("put_price") + s.term("gets_per_s") * s.term("get_price")) * month_s / 1e6
    });
    s.compute("cost.gpus", Dollars, "recomputing", |s| {
        s.term("sessions_per_s") * month_s * s.term("returning") * s.term("recomputed") * compute_price(s)
    });
    s.compute("cost.total", Dollars, "with the nodes", |s| {
        s.term("cost.storage") + s.term("cost.requests") + s.term("cost.gpus") + s.term("cost.nodes")
    });
    Sheet(s.0.split_off(figures.0.len()))
}

impl ArchivePlan {
    fn print(&self) {
        print_figures(&self.figures);
        println!("\nThe first limit of a cluster is {}. Your users need this many times each limit:", self.first_limit);
        for (name, limit) in LIMITS {
            println!("  {limit:<42}{:>16.2}", self.figures.value(name));
        }
        let days = |choice: &Sheet| Unit::Number.show(choice.value("keep_blocks") / DAY_S);
        print_choices("days for which KV cache is kept", days, &self.choices);
    }
}

/// Runs `kvkeep-bench plan-archive`.
pub fn command(command: &ArchivePlanCommand) -> anyhow::Result<bool> {
    let plan = command.plan(&command.users.setup()?);
    command.users.report(&plan, ArchivePlan::print)
}
