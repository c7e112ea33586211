//! The planner, through its command line.

#![expect(clippy::unwrap_used, reason = "all code here is a test, where an unwrap is an assertion")]

mod plan_models;
mod plan_users;
mod public_traces;

use std::fmt::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use public_traces::public_trace;
use serde_json::Value;

fn bench(folder: &Path, arguments: &str) -> Command {
    let mut command = Command::new(kvkeep_tests::node::binary("kvkeep-bench"));
    command.current_dir(folder).args(arguments.split_whitespace());
    // No test may use the real hub, or the cache and the token of its user.
    for name in [
        "HF_TOKEN",
        "HF_TOKEN_PATH",
        "HF_HUB_CACHE",
        "HUGGINGFACE_HUB_CACHE",
        "HF_HUB_DISABLE_IMPLICIT_TOKEN",
        "TRANSFORMERS_OFFLINE",
    ] {
        command.env_remove(name);
    }
    command.env("HF_HUB_OFFLINE", "1").env("HF_HOME", folder).env("NO_PROXY", "127.0.0.1");
    command
}

/// Runs a command, and returns its standard output and its standard error.
fn run(folder: &Path, arguments: &str) -> (String, String) {
    let output = bench(folder, arguments).output().unwrap();
    let [out, errors] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    assert!(output.status.success(), "{arguments}: {errors}");
    (out, errors)
}

fn json(folder: &Path, arguments: &str) -> Value {
    serde_json::from_str(&run(folder, &format!("{arguments} --json -")).0).unwrap()
}

fn figure(plan: &Value, name: &str) -> f64 {
    plan["figures"].as_array().unwrap().iter().find(|figure| figure["name"] == name).unwrap()["value"].as_f64().unwrap()
}

/// Writes `trace.jsonl`. Each request has its time in seconds, its session, and blocks of 1,024 tokens.
fn trace(requests: impl IntoIterator<Item = (u64, u64, Vec<u64>)>) -> tempfile::TempDir {
    let (folder, mut text) = (tempfile::tempdir().unwrap(), String::new());
    for (seconds, session, blocks) in requests {
        let (time, tokens) = (seconds * 1000, blocks.len() * 1024);
        let fields = format!(r#""timestamp":{time},"session":{session},"input_length":{tokens},"hash_ids":{blocks:?}"#);
        writeln!(text, r#"{{"block_size":1024,{fields}}}"#).unwrap();
    }
    std::fs::write(folder.path().join("trace.jsonl"), text).unwrap();
    folder
}

/// Sessions with 4 blocks. Those with lower numbers return more often.
fn skewed(requests: u64) -> tempfile::TempDir {
    trace((0..requests).map(|n| {
        let draw = n.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 40;
        let session = (draw % 200) * (draw / 200 % 200) / 200;
        (n, session, (0..4).map(|i| session * 4 + i).collect())
    }))
}

/// A block has 1 GiB. The engine computes one in 2 s, and keeps 1. DRAM keeps 3 and loads one in 0.25 s. NVMe loads one in 0.5 s.
const SMALL_HARDWARE: &str = r#"
    engines = 1
    model = { token_bytes = "1MiB", active_parameters = 1e9, doubles_at = 1e18 }
    engine = { gpus = 2, cache = "1G", prefill = 512, step = 0, block = 1024 }
    gpu.price = 3.6
    node.price = 0.5
    dram = { size = "4G", read = "4G/s", latency = 0, price = 30 }
    nvme = { size = "100G", read = "2G/s", latency = 0, price = 0.3, endurance = 10, promote_at_use = 1 }
"#;

/// | time | blocks | engine | DRAM | NVMe | computed | load | wait | prefill | first token | without KVKeep |
/// |---|---|---|---|---|---|---|---|---|---|---|
/// | 0 s | A B | | | | A B | | | 4 s | 4 s | 4 s |
/// | 1 s | C D | | | | C D | | 3 s | 4 s | 7 s | 7 s |
/// | 50 s | A B E | | A | B | E | 0.75 s | | 2 s | 2.75 s | 6 s |
/// | 100 s | A B E F | A | B E | | F | 0.5 s | | 2 s | 2.5 s | 6 s |
///
/// vLLM's offloading keeps 4 blocks in the same DRAM. It loads A B and then B E, at the 50 GB/s of two GPUs.
#[test]
fn a_small_plan_has_the_numbers_that_were_computed_by_hand() {
    let folder = trace([(0, 1, vec![1, 2]), (1, 2, vec![3, 4]), (50, 1, vec![1, 2, 5]), (100, 1, vec![1, 2, 5, 6])]);
    std::fs::write(folder.path().join("hardware.toml"), SMALL_HARDWARE).unwrap();
    let plan = json(folder.path(), "plan --trace trace.jsonl --hardware hardware.toml --policy lru");
    // A day has 864 such traces.
    let gib = f64::from(1 << 30);
    let writes = 6.0 * 864.0;
    let store = 4.0 * 30.0 / 30.0 + writes / 10.0 * 0.3 / 30.0 + 0.5 * 24.0;
    let [gpu_hours, without] = [12.0, 20.0].map(|seconds| seconds * 2.0 * 864.0 / 3600.0);
    let million_tokens = 11.0 * 1024.0 * 864.0 / 1e6;
    for (name, expected) in [
        ("hit.engine", 1.0 / 11.0),
        ("hit.dram", 3.0 / 11.0),
        ("hit.nvme", 1.0 / 11.0),
        ("computed", 6.0 / 11.0),
        ("without.hit_rate", 1.0 / 11.0),
        ("ttft_p50", 2.75),
        ("ttft_p95", 7.0),
        ("ttft_mean", 16.25 / 4.0),
        ("mean.wait", 3.0 / 4.0),
        ("mean.nvme", 0.5 / 4.0),
        ("without.ttft_p50", 6.0),
        ("engine_load", 0.12),
        ("nvme_writes_per_day", writes * gib),
        ("nvme_wear", writes / 1000.0),
        ("gpu_hours_saved", without - gpu_hours),
        ("cost.store", store),
        ("saving", (without - gpu_hours) * 3.6 - store),
        ("cost_per_million", (gpu_hours * 3.6 + store) / million_tokens),
        ("without.cost_per_million", without * 3.6 / million_tokens),
        ("offloading.hit_rate", 5.0 / 11.0),
        ("offloading.ttft_p50", 2.0 + 2.0 * gib / 50e9),
        ("offloading.cost.store", 4.0),
        ("offloading.saving", (without - gpu_hours) * 3.6 - 4.0),
        ("offloading.cost_per_million", (gpu_hours * 3.6 + 4.0) / million_tokens),
        ("saving_over_offloading", 4.0 - store),
    ] {
        // Headers and the directory add a few millionths.
        assert!(
            (figure(&plan, name) / expected - 1.0).abs() < 1e-4,
            "{name}: {} is not {expected}",
            figure(&plan, name)
        );
    }
    assert_eq!(plan["node"]["day"]["nvme_tokens"].as_f64().map(f64::round), Some(1024.0 * 864.0));
    let expected = "vLLM's own offloading is enough: with 4 GiB of DRAM on one host, it saves $9.82 a day after its cost, and KVKeep \
                    would not pay for itself.";
    assert!(plan["answer"].as_str().unwrap().starts_with(expected), "{}", plan["answer"]);
    assert!(plan["decision"]["choice"] == "offloading" && plan["decision"]["hit_rate_is_assumed"] == false);

    // Each formula has only numbers and the names of earlier figures.
    let mut known = vec!["max"];
    for figure in plan["figures"].as_array().unwrap() {
        let words = figure["formula"].as_str().unwrap_or_default().split([' ', '(', ')', ',']);
        assert!(
            words.filter(|word| word.starts_with(char::is_alphabetic)).all(|word| known.contains(&word)),
            "{figure}"
        );
        assert!(
            ["input", "simulated", "formula"]
                .iter()
                .any(|origin| figure[origin].as_str().is_some_and(|text| !text.is_empty()))
        );
        known.push(figure["name"].as_str().unwrap());
    }
}

/// A step takes 1 s, however many tokens it has. Each of the four answers needs 10 steps.
#[test]
fn clients_share_the_steps_of_an_engine_while_its_cache_has_room() {
    let folder = tempfile::tempdir().unwrap();
    let rows: String = (0..4).map(|n| format!("0,{n},512,10,[{n}]\n")).collect();
    std::fs::write(
        folder.path().join("trace.csv"),
        format!("timestamp,session,input_length,output_length,hash_ids\n{rows}"),
    )
    .unwrap();
    let setup =
        "--model llama-3.1-8b --policy lru --set dram=1G --set nvme=0 --set engine.step=1s --set engine.prefill=1e12";
    for (flags, seconds, first_token) in [
        ("--set engine.clients=1", 40.0, 1.0),
        ("--set engine.clients=4", 10.0, 1.0),
        ("--set engine.clients=4 --set engine.batch=1100", 11.0, 1.5),
        ("--set engine.clients=4 --set engine.cache=150M", 20.0, 6.0),
    ] {
        let plan = json(folder.path(), &format!("plan --trace trace.csv {setup} {flags}"));
        let found = [4.0 / figure(&plan, "without.throughput"), figure(&plan, "without.ttft_mean")];
        assert_eq!(found.map(|value| (value * 100.0).round() / 100.0), [seconds, first_token], "{flags}");
    }
}

/// A step takes 1 s. One engine has an answer of 10 steps, and the other one an answer of 30.
#[test]
fn an_engine_that_runs_out_of_requests_does_not_lower_the_throughput_of_its_clients() {
    let folder = tempfile::tempdir().unwrap();
    let rows = "timestamp,session,input_length,output_length,hash_ids\n0,0,512,10,[0]\n0,1,512,30,[1]\n";
    std::fs::write(folder.path().join("trace.csv"), rows).unwrap();
    let setup = "--model llama-3.1-8b --set dram=1G --set nvme=0 --set engine.step=1s --set engine.prefill=1e12";
    let load = "--set engines=2 --set engine.clients=1 --set routing.sticky=100%";
    let plan = json(folder.path(), &format!("plan --trace trace.csv {setup} {load}"));
    assert_eq!((2.0 / figure(&plan, "without.throughput")).round(), 20.0);
}

#[test]
fn a_session_that_changes_its_node_loads_over_the_network() {
    let folder = trace([(0, 1, vec![1, 2]), (60, 2, vec![1, 2, 3])]);
    std::fs::write(folder.path().join("hardware.toml"), SMALL_HARDWARE).unwrap();
    let two = "--set engines=2 --set nodes=2 --set link.rate=1GiB/s --set link.latency=0";
    let plan = json(folder.path(), &format!("plan --trace trace.jsonl --hardware hardware.toml {two}"));
    let numbers = ["hit.remote", "time.remote", "network_peak"].map(|name| figure(&plan, name));
    assert_eq!(numbers, [0.4, 2.0, 2.0 * f64::from(1 << 30) / 60.0]);
    assert_eq!(figure(&plan, "offloading.hit_rate"), 0.0);
}

#[test]
fn offloading_divides_the_dram_of_a_host_into_private_lru_caches() {
    let folder = skewed(600);
    let plan = |flags: &str| {
        let setup =
            "--model llama-3.1-8b --set engines=4 --set nodes=2 --set routing.sticky=80% --set dram=1G --set nvme=0";
        json(folder.path(), &format!("plan --trace trace.jsonl --policy lru {setup} {flags}"))
    };
    let offloading = figure(&plan("--set engine.cache=1G --set offloading.dram=20G"), "offloading.hit_rate");
    let in_gpus = figure(&plan("--set engine.cache=10G"), "without.hit_rate");
    assert!(in_gpus > 0.1 && (offloading - in_gpus).abs() < 1e-9, "{offloading}, {in_gpus}");
}

/// Ten sessions of 1 GiB take turns, so an LRU cache with less than 10 GiB has no hits.
#[test]
fn the_verdict_is_relative_to_offloading_at_its_own_best_size() {
    let folder = trace((0..100).map(|n| (n * 10, n % 10, vec![n % 10])));
    let hardware = SMALL_HARDWARE
        .replace(r#"size = "4G", "#, "")
        .replace("price = 0.5", "price = 0")
        .replace("price = 0.3", "price = 0");
    std::fs::write(folder.path().join("hardware.toml"), hardware).unwrap();
    for (flags, choice, offloading_gib, expected) in [
        (
            "",
            "kvkeep",
            16.0,
            "it saves $29.39 a day after its cost, whereas vLLM's own offloading to DRAM saves $15.39.",
        ),
        ("--set offloading.dram=8G", "kvkeep", 8.0, "whereas vLLM's own offloading to DRAM does not pay for itself."),
        ("--sweep offloading.dram=8G,12G,24G", "kvkeep", 12.0, "whereas vLLM's own offloading to DRAM saves $19.39."),
        ("--set dram.price=0.1", "offloading", 16.0, "KVKeep would save only $0.0467 more."),
        (
            "--min-hit-rate 80%",
            "kvkeep",
            16.0,
            "vLLM's own offloading needs 2 GPUs and 16 GiB of DRAM on one host for $189 a day.",
        ),
        ("--min-hit-rate 80% --sweep engine.gpus=2,4", "kvkeep", 16.0, "needs 2 GPUs (engines: 1 x 2) and 16 GiB"),
        (
            "--min-hit-rate 80% --set offloading.dram=8G",
            "kvkeep",
            8.0,
            "vLLM's own offloading misses them with up to 8 GiB of DRAM (offloading.dram).",
        ),
        (
            "--min-hit-rate 80% --set node.price=1",
            "offloading",
            16.0,
            "2 GPUs and 16 GiB of DRAM on one host for $189 a day meet",
        ),
    ] {
        let plan = json(
            folder.path(),
            &format!("plan --trace trace.jsonl --hardware hardware.toml --policy lru --sweep dram=2G..32G {flags}"),
        );
        assert!(
            plan["decision"]["choice"] == choice && plan["answer"].as_str().unwrap().contains(expected),
            "{flags}: {}",
            plan["answer"]
        );
        assert!(plan["decision"]["caveats"].to_string().contains("times are simulated"), "{flags}");
        assert_eq!(
            ["dram", "offloading.dram"].map(|name| figure(&plan, name) / f64::from(1 << 30)),
            [2.0, offloading_gib],
            "{flags}"
        );
    }
}

#[test]
fn all_outputs_mark_an_assumed_hit_rate_and_keep_the_name_of_a_file_as_text() {
    let folder = tempfile::tempdir().unwrap();
    let rows: String = (0..20).map(|n| format!("2026-05-04 10:{n:02}:30,{},10\n", 2000 + n * 100)).collect();
    std::fs::write(folder.path().join("<b>\x1b.csv"), format!("TIMESTAMP,ContextTokens,GeneratedTokens\n{rows}"))
        .unwrap();
    let flags = "--model qwen3-8b --set dram=8G --set nvme=0 --set nvme.read=7MB/s --report plan.html --json plan.json";
    let (text, _) = run(folder.path(), &format!("plan --policy lru --trace <b>\x1b.csv {flags}"));
    let [html, json] =
        ["plan.html", "plan.json"].map(|name| std::fs::read_to_string(folder.path().join(name)).unwrap());
    for output in [&text, &html, &json] {
        for expected in
            [", at an assumed hit rate:", "(--reuse 40%)", "prompt lengths as CSV", "nvme.read is 7 MB/s, whereas"]
        {
            assert!(output.contains(expected) && !output.contains('\x1b'), "{expected}: {output}");
        }
    }
    assert!(text.contains(r"<b>\u{1b}.csv") && html.contains(r"&lt;b&gt;\u{1b}.csv"));
    assert!(text.contains("vLLM offloading") && html.find("vLLM offloading") < html.find("<h2>"));
}

#[test]
fn a_hardware_file_is_read_as_editors_save_it_and_its_mistakes_have_a_line() {
    let folder = skewed(3);
    let command = "plan --trace trace.jsonl --model qwen3-8b --hardware hardware.toml";
    let text = "\u{feff}[DRAM]\r\nSize\u{a0}= '64 GB'\r\n[nvme]\r\nsize = 1_000e9\r\n[link]\r\nrate = '100Gb/s'\r\n[gpu]\r\nprice = '$3'\r\n";
    std::fs::write(folder.path().join("hardware.toml"), Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes)))
        .unwrap();
    let plan = json(folder.path(), command);
    assert_eq!(["dram", "nvme", "link.rate", "gpu.price"].map(|name| figure(&plan, name)), [64e9, 1e12, 12.5e9, 3.0]);
    for (text, expected) in [
        ("[nvme]\n\nread = 7000", "line 3: nvme.read: `7000` is not plausible as it is; add a unit, as in 7GB/s"),
        ("[nvme]\nread = 7GB/s", "line 2: the value of read is not valid TOML; write a plain number"),
        ("[nvme]\nraed = '7GB/s'", "line 2: there is no setting `nvme.raed`. The most similar one is nvme.read"),
        ("nodes = 1\nengines = [1, 2]", "line 2: engines takes one value"),
        ("dram = '64G'\ndram.read = '9GB/s'", "line 2: dram.read is defined twice"),
        ("nodes = 1\nnodes = 2", "line 2: nodes is defined twice"),
        ("NODES = 1\nnodes = 2", "line 2: nodes is set twice"),
        ("\nnodes: 2", "line 2: this is not valid TOML"),
    ] {
        std::fs::write(folder.path().join("hardware.toml"), text).unwrap();
        let errors = String::from_utf8(bench(folder.path(), command).output().unwrap().stderr).unwrap();
        assert!(errors.contains(&format!("hardware.toml, {expected}")), "{text}: {errors}");
    }
}

#[test]
fn the_search_finds_the_cheapest_setup_that_meets_the_goals_or_says_that_none_does() {
    let folder = skewed(600);
    let search = "plan --trace trace.jsonl --model llama-3.1-8b --policy lru --set engine.cache=0 --set nvme=0 --sweep dram=2G..128G";
    let plan = json(folder.path(), &format!("{search} --min-hit-rate 30% --max-ttft-p95 10s"));
    let tried = plan["search"].as_array().unwrap();
    let enough = tried.iter().position(|setup| setup["hit_rate"].as_f64() >= Some(0.3)).unwrap();
    assert!((1..tried.len() - 1).contains(&enough) && plan["meets_goals"] == true, "{enough}");
    assert_eq!(Some(figure(&plan, "dram")), tried[enough]["dram"].as_f64());
    let plan = json(folder.path(), &format!("{search} --min-hit-rate 99%"));
    assert!(
        plan["meets_goals"] == false && plan["answer"].as_str().unwrap().starts_with("No setup"),
        "{}",
        plan["answer"]
    );
}

#[test]
fn a_search_over_engines_leaves_time_for_decoding_and_says_if_no_store_is_needed() {
    // Each second brings 0.8 s of prefill, and nothing returns. One engine is not possible for two nodes.
    let folder = trace((0..100).map(|n| (n, n, vec![n])));
    let flags =
        "--set engine.prefill=1280 --set dram=1G --set nvme=0 --sweep nodes=1,2 --sweep engines=1..4 --max-ttft-p95 5s";
    let plan = json(folder.path(), &format!("plan --trace trace.jsonl --model llama-3.1-8b {flags}"));
    assert_eq!((figure(&plan, "engines"), plan["search"].as_array().unwrap().len()), (2.0, 5));
    assert!(
        plan["answer"].as_str().unwrap().starts_with("Your goals need no KVKeep: 2 GPUs for $120 a day"),
        "{}",
        plan["answer"]
    );
}

#[test]
fn of_disks_with_the_same_cost_the_one_that_lasts_longest_is_chosen() {
    let folder = skewed(600);
    let flags = "--model llama-3.3-70b --policy lru --set engine.cache=0 --set dram=1G --sweep nvme=1T,2T,4T";
    let plan = json(folder.path(), &format!("plan --trace trace.jsonl {flags}"));
    assert!(figure(&plan, "nvme_wear") > 1.0 && figure(&plan, "nvme") == (4_u64 << 40) as f64, "{}", plan["answer"]);
}

#[test]
fn one_session_can_be_planned_and_a_stray_time_is_reported() {
    let folder = trace([0, 10, 20, 9_000_000].map(|seconds| (seconds, 1, vec![1, 2])));
    assert!(run(folder.path(), "plan --trace trace.jsonl --model llama-3.1-8b").0.contains("Check its times"));
}

#[test]
fn the_verdict_is_printed_before_the_variations_are_simulated() {
    // Half of one session is impossible, which the variations report.
    let folder = trace([0, 10, 20].map(|seconds| (seconds, 1, vec![1, 2])));
    let (_, text) = run(folder.path(), "plan --trace trace.jsonl --model llama-3.1-8b --policy lru --json -");
    assert!(text.find("net saving per day").unwrap() < text.find("leaves out its comparison").unwrap(), "{text}");
}

#[test]
fn prompts_that_never_return_need_no_store() {
    let folder = trace((0..50).map(|n| (n, n, vec![n])));
    let (text, _) = run(folder.path(), "plan --trace trace.jsonl --model llama-3.1-8b");
    assert!(text.starts_with("KVKeep does not pay for itself") && text.contains("No store can add much"), "{text}");
}

#[test]
fn a_killed_search_continues_and_has_the_same_result() {
    let folder = skewed(5000);
    let search =
        "plan --trace trace.jsonl --model qwen3-32b --policy lru --set nvme=0 --sweep dram=8G..1T:100 --json plan.json";
    let (partial, result) = (folder.path().join("plan.json.partial"), folder.path().join("plan.json"));
    let mut killed = bench(folder.path(), search).stdout(Stdio::null()).spawn().unwrap();
    while partial.metadata().map_or(0, |file| file.len()) < 30_000 {
        assert!(killed.try_wait().unwrap().is_none(), "the search ended without a journal");
        std::thread::sleep(Duration::from_millis(1));
    }
    killed.kill().and_then(|()| killed.wait()).unwrap();
    // A digit of the first result is damaged.
    let mut damaged = std::fs::read(&partial).unwrap();
    damaged[41] = if damaged[41] == b'0' { b'1' } else { b'0' };
    std::fs::write(&partial, damaged).unwrap();
    assert!(run(folder.path(), search).1.contains("continuing with"));
    let continued = std::fs::read_to_string(&result).unwrap();
    assert!(!partial.exists() && !run(folder.path(), search).1.contains("continuing with"));
    assert!(continued == std::fs::read_to_string(&result).unwrap());
}

#[test]
fn a_sample_is_within_a_point_and_within_its_stated_error() {
    let Some(trace) = public_trace("mooncake_chat") else { return };
    let report =
        json(trace.parent().unwrap(), "policy --trace mooncake_chat.jsonl.zst --policies sage,lru --sample 5%");
    for case in report["cases"].as_array().unwrap() {
        let [difference, stated] =
            ["sampled_less_full", "stated_error"].map(|name| case["medians"][name].as_f64().unwrap());
        assert!(difference.abs() <= stated.min(1.0), "{}: {difference}, stated {stated}", case["name"]);
    }
}

#[test]
fn characterise_finds_the_numbers_of_a_generated_workload_again() {
    let folder = tempfile::tempdir().unwrap();
    let given = "hours = 2\nconversations_per_hour = 500\nturns = 4\nfirst_tokens = 3000\nadded_tokens = 700\n\
                 pause_seconds = { p50 = 60, p90 = 180 }\n[[shared]]\nshare = 0.5\ncount = 2\ntokens = 1024\n";
    std::fs::write(folder.path().join("given.toml"), given).unwrap();
    let fitted: toml::Table = run(folder.path(), "characterise --workload given.toml").0.parse().unwrap();
    let shared = &fitted["shared"][0];
    for (value, expected) in [
        (&fitted["conversations_per_hour"], 500.0),
        (&fitted["turns"]["p50"], 4.0),
        (&fitted["first_tokens"]["p50"], 3000.0),
        (&fitted["added_tokens"]["p90"], 700.0),
        (&fitted["pause_seconds"]["p50"], 60.0),
        (&fitted["pause_seconds"]["p90"], 180.0),
        (&shared["share"], 0.5),
        (&shared["count"], 2.0),
        (&shared["tokens"]["p50"], 1024.0),
    ] {
        let value: f64 = value.to_string().parse().unwrap();
        assert!((value / expected - 1.0).abs() < 0.08, "{value} is not {expected}:\n{fitted}");
    }
}

#[test]
fn built_in_workloads_need_no_file_and_a_file_with_their_name_comes_first() {
    let folder = tempfile::tempdir().unwrap();
    let requests = |name: &str| {
        let command = format!("policy --workload {name} --limit 100 --policies lru --capacities 50");
        json(folder.path(), &command)["figures"]["requests"].as_f64()
    };
    // A folder is no description.
    std::fs::create_dir(folder.path().join("agents")).unwrap();
    assert_eq!(["agents", "documents"].map(requests), [Some(100.0); 2]);
    let own =
        "hours = 1\nconversations_per_hour = 7\nturns = 1\nfirst_tokens = 500\nadded_tokens = 1\npause_seconds = 1";
    std::fs::write(folder.path().join("chat"), own).unwrap();
    assert_eq!(requests("chat"), Some(7.0));
}

#[test]
fn mistakes_are_named_with_the_next_step() {
    let folder = skewed(3);
    std::fs::write(folder.path().join("text"), "a text\n").unwrap();
    for (name, header) in
        [("days", "timestamp,input_length,hash_ids"), ("burst", "Timestamp,Request tokens,Response tokens")]
    {
        std::fs::write(folder.path().join(name), format!("{header}\n46146.4161,512,1\n46146.4168,512,1\n")).unwrap();
    }
    for (flags, expected) in [
        ("--model qwen3-8b", "--workload"),
        ("--workload caht --model qwen3-8b", "built-in workload (chat, documents, agents)"),
        ("--trace trace.jsonl", "--model"),
        ("--trace trace.jsonl --model lama-3.3-70b", "most similar built-in model is llama-3.3-70b"),
        ("--trace trace.jsonl --model qwen3-8b --set nvme.raed=1G", "most similar one is nvme.read"),
        ("--trace trace.jsonl --model qwen3-8b --set dram=64", "add a unit"),
        ("--trace trace.jsonl --model deepseek-v3 --set engine.gpus=1", "raise engine.gpus"),
        ("--trace trace.jsonl --model qwen3-8b --limit 1", "different times"),
        ("--trace trace.jsonl --model qwen3-8b --report no/plan.html", "a folder that exists"),
        ("--trace trace.jsonl --model qwen3-8b --json ./trace.jsonl", "is also an input"),
        ("--trace days --model qwen3-8b", "--time-unit d"),
        ("--trace burst --model qwen3-8b", "--time-unit d"),
        ("--model qwen3-8b --users 0", "a number from 1 to"),
        ("--model qwen3-8b --users 100.000", "without separators"),
        ("--model qwen3-8b --users 9 --peak 0.5", "a number from 1 to 24"),
        ("--model qwen3-8b --users 9 --trace trace.jsonl", "cannot be used with"),
        ("--model qwen3-8b --users 9 --workload chat agents", "takes one --workload"),
        ("--model qwen3-8b --peak 3 --workload chat", "--users"),
        ("--trace text --model qwen3-8b", "no request was found"),
    ] {
        let output = bench(folder.path(), &format!("plan {flags}")).output().unwrap();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && errors.contains(expected), "{flags}: {errors}");
    }
}

/// The page has a row for each setting, so that it does not become old.
#[test]
fn the_documentation_has_all_settings() {
    let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/planning-settings.md"))
        .unwrap();
    for line in run(Path::new("."), "plan --list").0.lines() {
        assert!(
            page.contains(line),
            "docs/reference/planning-settings.md must have the output of `kvkeep plan --list`: {line}"
        );
    }
}

/// The hits of this replay depend on the speed of the machine. tiers.rs compares them with the simulation, one request at a time.
#[test]
fn validate_predicts_and_measures_both_tiers_of_a_real_node() {
    let folder = skewed(400);
    // A block has 128 MiB in the plan and 1 MiB in the node, which has 64 MiB of DRAM and 256 MiB of NVMe.
    let sizes = "--model llama-3.1-8b --set dram=8G --set nvme=32G --part-bytes 1MiB";
    let validation = json(folder.path(), &format!("validate --trace trace.jsonl {sizes} --speed 40"));
    assert!(validation["bytes_verified"].as_u64() > Some(0) && validation["bytes_wrong"] == 0, "{validation:#}");
    assert!(
        validation["sources"][0]["name"] == "trace.jsonl" && validation["assumptions"].is_array(),
        "{validation:#}"
    );
    let number = |row: usize, side: &str| validation["numbers"][row][side].as_f64().unwrap();
    assert!(number(0, "predicted") > 0.0 && number(1, "predicted") > 0.0, "{validation:#}");
    for side in ["predicted", "measured"] {
        assert!((number(0, side) + number(1, side) - number(3, side)).abs() < 1e-9, "{validation:#}");
        assert!(number(3, side) > 0.0 && number(4, side) > 0.0, "{validation:#}");
    }
}

fn value_in(sheet: &Value, name: &str) -> f64 {
    sheet.as_array().unwrap().iter().find(|figure| figure["name"] == name).unwrap()["value"].as_f64().unwrap()
}

#[test]
fn the_plan_for_conversations_recommends_the_cheapest_time_and_says_when_recomputing_wins() {
    let folder = tempfile::tempdir().unwrap();
    // One new session per second, with 1 GiB of KV cache.
    let users = "plan-conversations --model llama-3.1-8b --users 2592000 --sessions-per-month 1 --tokens 8192 --retention 100days";
    let text = |more: &str| run(folder.path(), &format!("{users} {more}")).0;
    let plan = |more: &str| serde_json::from_str::<Value>(&text(&format!("--json - {more}"))).unwrap();
    let usual = plan("--turn-bytes 1000 --gateway-turns 4 --keep-blocks 3days");
    assert_eq!(value_in(&usual["figures"], "database_bytes"), 100.0 * 86_400.0 * (4.0 * 8192.0 + 5000.0));
    assert_eq!(value_in(&usual["figures"], "gateway_cores"), 5.0, "ten turns a second on half-used cores");
    let [none, best, long] = [0, 1, 2].map(|choice| &usual["choices"][choice]);
    assert_eq!(value_in(none, "cost.nodes"), 0.0);
    // Five turns repeat two whole sessions, and a fifth of them return.
    assert!((value_in(none, "cost.gpus") / value_in(long, "cost.gpus") - 2.2 / (0.2 * 0.485)).abs() < 0.05);
    // Three drive writes a day need disks for 8 hours, so filling them is free.
    assert_eq!(value_in(best, "nvme_bytes"), 8.0 * 3600.0 * f64::from(1 << 30));
    assert_eq!(usual["recommended_keep_blocks"], 4.0 * 3600.0);
    assert!(plan("--set gpu.price=1000")["recommended_keep_blocks"].as_f64() > Some(86_400.0));
    assert!(text("--turns 1").contains("Recomputing every turn is cheapest"));
}

#[test]
fn the_plan_for_an_archive_prices_each_time_for_which_kv_cache_is_kept_and_names_the_first_limit() {
    let folder = tempfile::tempdir().unwrap();
    // One new session per second, with 1 GiB of KV cache.
    let users = "plan-archive --model llama-3.1-8b --users 2592000 --sessions-per-month 1 --tokens 8192 --retention 100days --keep-blocks 3days";
    let plan =
        |more: &str| serde_json::from_str::<Value>(&run(folder.path(), &format!("{users} --json - {more}")).0).unwrap();
    let slow = plan("--upload-rate 16MiB/s");
    assert_eq!((value_in(&slow["figures"], "nodes"), value_in(&slow["figures"], "clusters")), (128.0, 2.0));
    assert_eq!(slow["first_limit"], "the upload rate of 64 nodes");
    assert_eq!(
        plan("--upload-rate 10GB/s --cluster-changes 10")["first_limit"],
        "the changes per second of the raft group"
    );
    let [short, whole] = [0, 1].map(|choice| &slow["choices"][choice]);
    let token_gib = 100.0 * 86_400.0 * (4.0 * 8192.0 + 1024.0) / f64::from(1 << 30);
    for (choice, days) in [(short, 3.0), (whole, 100.0)] {
        assert!((value_in(choice, "cost.storage") - (days * 86_400.0 + token_gib) * 0.023).abs() < 0.01);
    }
    assert!((value_in(short, "recomputed") - 0.485).abs() < 0.001 && value_in(short, "cost.gpus") > 0.0);
    assert_eq!((value_in(whole, "recomputed"), value_in(whole, "cost.gpus")), (0.0, 0.0));
    for bad in ["--peak 0.5", "--duration 101days", "--return-median 3"] {
        assert!(!bench(folder.path(), &format!("{users} {bad}")).output().unwrap().status.success(), "{bad}");
    }
}

#[test]
fn requests_that_load_nothing_are_as_fast_as_without_a_store() {
    let folder = trace((0..4).map(|n| (n * 60, n, vec![n])));
    let plan = json(folder.path(), "plan --trace trace.jsonl --model llama-3.1-8b --set engine.step=0");
    for name in ["ttft_p50", "without.ttft_mean"] {
        assert!((figure(&plan, "ttft_mean") - figure(&plan, name)).abs() < 1e-9, "{name}");
    }
}
