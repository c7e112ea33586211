//! The names of KVKeep 0.1, which the programs accept as hidden aliases. This file has the tables. `command_line`, `settings` and
//! `metrics` apply them at the edge of a program, so that its other code knows only today's names.
//!
//! `docs/operation/upgrading.md` lists the same names for users, and `python/kvkeep/_deprecated.py` has those of the Python package.

mod command_line;
mod metrics;
mod settings;

pub use command_line::{is_variable, parse};
pub use metrics::with_metrics;
pub use settings::rename_settings;

/// A flag of 0.1.
struct Flag {
    /// The commands that have it, each with its program. Their subcommands have it, too.
    commands: &'static [&'static str],
    old: &'static str,
    new: Replacement,
    /// If not empty, `old` is also one of today's flags, and has its former meaning only beside one of these.
    only_with: &'static [&'static str],
}

enum Replacement {
    /// Another flag, and those of its values that have another name.
    Flag(&'static str, &'static [(&'static str, &'static str)]),
    /// The flag has no effect, for this reason.
    Nothing { takes_value: bool, why: &'static str },
}

const fn renamed(commands: &'static [&'static str], old: &'static str, new: &'static str) -> Flag {
    Flag { commands, old, new: Replacement::Flag(new, &[]), only_with: &[] }
}

const REPLAYS: &[&str] = &["kvkeep-bench replay", "kvkeep-bench main"];
const BENCH_SESSIONS: &[&str] = &["kvkeep-bench sessions"];

const FLAGS: &[Flag] = &[
    renamed(&["kvkeepd", "kvkeepctl doctor"], "--arena-dir", "--dram-dir"),
    renamed(
        &["kvkeepd", "kvkeep-bench main", "kvkeep-bench grpc", "kvkeep-bench background"],
        "--arena-bytes",
        "--dram-bytes",
    ),
    Flag {
        commands: &["kvkeepctl session list", "kvkeep-bench replay", "kvkeep-bench main", "kvkeep-bench load"],
        old: "--class",
        new: Replacement::Flag("--durability", &[("cache", "cached"), ("replicated", "durable")]),
        only_with: &[],
    },
    Flag {
        commands: &["kvkeepctl session export"],
        old: "--complete",
        new: Replacement::Nothing { takes_value: false, why: "an export is complete unless you pass --allow-missing" },
        only_with: &[],
    },
    renamed(&["kvkeepctl fsck"], "--sweep", "--collect-garbage"),
    renamed(&["kvkeepctl demo", "kvkeep-bench sessions"], "--positions", "--blocks"),
    renamed(
        &[
            "kvkeep-bench replay",
            "kvkeep-bench main",
            "kvkeep-bench grpc",
            "kvkeep-bench tiers",
            "kvkeep-bench background",
            "kvkeep-bench bare-server",
        ],
        "--block-bytes",
        "--part-bytes",
    ),
    renamed(REPLAYS, "--shards", "--ranks"),
    Flag {
        commands: &["kvkeep-bench replay", "kvkeep-bench load"],
        old: "--way",
        new: Replacement::Flag("--transport", &[("grpc", "fastest")]),
        only_with: &[],
    },
    Flag {
        commands: &["kvkeep-bench lookup"],
        old: "--calls",
        new: Replacement::Nothing { takes_value: true, why: "--window-ms sets the length of a measurement" },
        only_with: &[],
    },
    renamed(BENCH_SESSIONS, "--position-bytes", "--block-bytes"),
    Flag {
        only_with: &["--positions", "--position-bytes"],
        ..renamed(BENCH_SESSIONS, "--block-bytes", "--part-bytes")
    },
    Flag {
        commands: BENCH_SESSIONS,
        old: "--pairs",
        new: Replacement::Nothing { takes_value: true, why: "--rounds applies to appends and to restores" },
        only_with: &["--rounds"],
    },
];

/// The program, and the old and the new name of its subcommand.
const SUBCOMMANDS: &[(&str, &str, &str)] = &[("kvkeep-bench", "match", "lookup")];

/// The old and the new name of an environment variable.
const VARIABLES: &[(&str, &str)] =
    &[("KVKEEP_ARENA_BYTES", "KVKEEP_DRAM_BYTES"), ("KVKEEP_ARENA_DIR", "KVKEEP_DRAM_DIR")];

/// The section, and the old and the new name of a setting. Sections come first, because the other rows use their new names.
const SETTINGS: &[(&str, &str, &str)] = &[
    ("", "arena", "dram"),
    ("listen", "connections_max", "max_connections"),
    ("dram", "dirty_bytes_max", "max_dirty_bytes"),
    ("dram", "l3_read_reserve_bytes", "nvme_read_reserve_bytes"),
    ("nvme", "queue_depth_max", "max_queue_depth"),
    ("sessions", "sweep_every_ms", "gc_interval_ms"),
    ("limits", "batch_keys_max", "max_batch_keys"),
    ("limits", "match_queries_max", "max_lookup_queries"),
    ("limits", "block_bytes_max", "max_part_bytes"),
    ("limits", "chunk_bytes_max", "max_chunk_bytes"),
    ("limits", "reserve_bytes_max", "max_reserve_bytes"),
    ("limits", "reserved_bytes_max", "max_reserved_bytes"),
    ("limits", "leases_per_instance_max", "max_leases_per_instance"),
    ("limits", "leased_positions_per_instance_max", "max_leased_blocks_per_instance"),
    ("limits", "lease_ttl_ms_max", "max_lease_ttl_ms"),
    ("limits", "lease_ttl_ms_default", "default_lease_ttl_ms"),
    ("limits", "lease_life_ms_max", "max_lease_life_ms"),
    ("limits", "deadline_ms_max", "max_deadline_ms"),
    ("limits", "deadline_ms_default", "default_deadline_ms"),
    ("limits", "positions_max", "max_blocks"),
    ("limits", "ghosts_max", "max_ghosts"),
    ("limits", "pinned_positions_max", "max_pinned_blocks"),
    ("limits", "events_max", "max_events"),
    ("limits", "watchers_max", "max_watchers"),
    ("limits", "history_max", "max_history"),
    ("limits", "prefetch_queue_max", "max_prefetch_queue"),
    ("limits", "region_bytes_max", "max_region_bytes"),
    ("limits", "regions_max", "max_regions"),
    ("limits", "runs_max", "max_runs"),
    ("limits", "mapped_bytes_max", "max_mapped_bytes"),
    ("limits", "calls_per_connection_max", "max_calls_per_connection"),
    ("limits", "envelope_bytes_max", "max_envelope_bytes"),
];

/// The old name of a metric, and the series whose sum it is: all of a metric, or the one with these labels.
const METRICS: &[(&str, &str)] = &[
    ("kvkeep_arena_pinned_bytes", "kvkeep_dram_pinned_bytes"),
    ("kvkeep_arena_quarantined_bytes", "kvkeep_dram_quarantined_bytes"),
    ("kvkeep_arena_stranded_bytes", "kvkeep_tier_stranded_bytes{tier=\"dram\"}"),
    ("kvkeep_finished_positions_total", "kvkeep_finished_blocks_total"),
    ("kvkeep_get_straight_parts_total", "kvkeep_nvme_direct_reads_total"),
    ("kvkeep_leased_positions", "kvkeep_leased_blocks"),
    ("kvkeep_match_queries_total", "kvkeep_lookups_total"),
    ("kvkeep_nvme_skipped_parts_total", "kvkeep_write_behind_dropped_total"),
    ("kvkeep_pinned_positions", "kvkeep_pinned_blocks"),
    ("kvkeep_positions", "kvkeep_blocks"),
    ("kvkeep_put_waits_total", "kvkeep_put_stalls_total"),
    ("kvkeep_session_positions", "kvkeep_session_blocks"),
    ("kvkeep_session_swept_positions_total", "kvkeep_gc_collected_blocks_total"),
];

fn warning(old: &str, new: &str) -> String {
    format!("{old} is deprecated: use {new}")
}

fn conflict(old: &str, new: &str) -> String {
    format!("{old} is the deprecated name of {new}, and both are set: keep only {new}")
}
