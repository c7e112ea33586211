//! Plans for a number of daily users.

use kvkeep_core::PolicyKind;
use kvkeep_planner::plan::figures::Evaluation;
use kvkeep_planner::plan::models;
use kvkeep_planner::plan::settings::Assignment;
use kvkeep_planner::plan::simulator::{Simulator, Traffic};
use kvkeep_planner::trace::busy_hour::{BusyHour, DailyTraffic};

use super::{figure, json};

/// Writes `own.toml`, whose rate `--users` must ignore.
fn workload(conversations: &str) -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    let text = format!("hours = 4\nconversations_per_hour = 1\n{conversations}");
    std::fs::write(folder.path().join("own.toml"), text).unwrap();
    folder
}

/// 1,200 conversations a day have prompts of 4,096 and 8,192 tokens. Half of those in the busy hour have begun before it.
#[test]
fn the_busy_hour_sets_the_load_and_the_whole_day_the_cost() {
    let folder =
        workload("turns = 2\nfirst_tokens = 4096\nadded_tokens = 4096\npause_seconds = 1800\nblock_tokens = 1024");
    let users = "--users 400 --conversations-per-user 3 --peak 4 --workload own.toml";
    let setup = "--model llama-3.1-8b --policy lru --set dram=1T --set nvme=0 --set model.doubles_at=1e18";
    let plan = json(folder.path(), &format!("plan {users} {setup} --set engine.prefill=400 --set engine.cache=0"));
    for (name, expected) in [
        ("throughput", 400.0 / 3600.0),
        ("engines", 4.0),
        ("hit_rate", 1.0 / 3.0),
        ("million_tokens_per_day", 1200.0 * 12_288.0 / 1e6),
        ("gpu_hours_saved", 1200.0 * 4096.0 / 400.0 / 3600.0),
    ] {
        assert!((figure(&plan, name) / expected - 1.0).abs() < 0.01, "{name}: {}", figure(&plan, name));
    }
    let highest = plan["curve"]["points"].as_array().unwrap().last().unwrap()["hit_rate"].as_f64().unwrap();
    assert!((highest - 1.0 / 3.0).abs() < 1e-9, "{highest}");
    let stated = plan["decision"]["caveats"][0].as_str().unwrap();
    for expected in
        ["4 GPUs for 400 daily users", "3 conversations a day", "4 times the average", "2 requests of 6,144"]
    {
        assert!(stated.contains(expected), "{stated}");
    }
}

#[test]
fn the_verdict_names_what_distorts_it() {
    let folder = workload("turns = 1\nfirst_tokens = 16384\nadded_tokens = 1\npause_seconds = 1\nblock_tokens = 8192");
    let common = "plan --users 400 --workload own.toml --model llama-3.1-8b --policy lru --set dram=8G --set nvme=1T";
    let distorted = json(folder.path(), &format!("{common} --set engine.cache=1G")).to_string();
    let fair = json(folder.path(), &format!("{common} --set engines=1 --set offloading.dram=64G")).to_string();
    for caveat in [
        "has 16,384 tokens, but the KV cache of an engine holds 8,192",
        "Offloading has the same 8 GiB",
        "These GPUs suffice without KVKeep",
    ] {
        assert!(distorted.contains(caveat) && !fair.contains(caveat), "{caveat}");
    }
}

#[test]
fn one_gpu_and_one_conversation_are_named_in_the_singular() {
    let folder = workload("turns = 1\nfirst_tokens = 1024\nadded_tokens = 1\npause_seconds = 1");
    let command = "plan --users 400 --conversations-per-user 1 --workload own.toml --model llama-3.1-8b --policy lru \
                   --set dram=8G --set nvme=1T";
    let plan = json(folder.path(), command);
    let stated = plan["decision"]["caveats"][0].as_str().unwrap();
    assert!(stated.contains("has 1 GPU for") && stated.contains("begins 1 conversation a day"), "{stated}");
}

#[test]
fn a_sample_of_the_hosts_has_the_hits_and_the_costs_of_all() {
    let folder = workload(
        "turns = { p50 = 3, p90 = 6 }\nfirst_tokens = { p50 = 2500, p90 = 5000 }\nadded_tokens = 700\n\
         pause_seconds = { p50 = 90, p90 = 400 }",
    );
    let [sampled, full] = [false, true].map(|is_full| {
        let day = DailyTraffic { users: 24_000.0, conversations_per_user: 2.0, peak: 2.0 };
        let traffic = Traffic::Users(BusyHour::new(day, &folder.path().join("own.toml"), !is_full).unwrap().into());
        let simulator = Simulator::of(traffic, is_full, PolicyKind::Sage, Default::default(), Default::default());
        let mut setup = models::find("llama-3.1-8b").unwrap().setup();
        let sizes = ["engines=5", "nodes=2", "engine.cache=12G", "dram=80G", "offloading.dram=80G", "nvme=0"];
        setup.set_all(&sizes.map(|text| text.parse::<Assignment>().unwrap()), "test");
        Evaluation::of(&simulator, simulator.complete(&setup).unwrap()).unwrap().sheet
    });
    let both = |name| [sampled.value(name), full.value(name)];
    assert_eq!(both("simulated_nodes"), [1.0, 2.0]);
    for name in ["without.hit_rate", "offloading.hit_rate", "hit_rate"] {
        assert!((both(name)[0] - both(name)[1]).abs() < 0.02, "{name}: {:?}", both(name));
    }
    for name in ["throughput", "million_tokens_per_day", "gpu_hours", "without.engine_load", "cost.store"] {
        assert!((both(name)[0] / both(name)[1] - 1.0).abs() < 0.05, "{name}: {:?}", both(name));
    }
}
