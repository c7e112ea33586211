//! The sentences of a plan besides its answer: what else a reader must notice, and what the plan assumes.

use kvkeep_core::PolicyKind;

use super::figures::{DAY_SECONDS, Side};
use super::settings::{Setting, Setup};
use super::sheet::Sheet;
use super::units::Unit;
use super::variations::Variations;
use super::{Plan, answer, daily_users};
use crate::trace::merge;
use crate::trace::prepared::Prepared;

/// A change of the time to first token below this share is not worth a sentence.
const NOTICEABLE: f64 = 0.05;
/// A resource that is busy for more than this share of the time gets a warning.
const BUSY: f64 = 0.7;
/// Default of `limits.max_blocks` of a node.
const DEFAULT_MAX_BLOCKS: f64 = 50e6;

/// Returns the further findings, the most important one first.
pub fn findings(plan: &Plan, variations: &Variations) -> Vec<String> {
    let mut findings = Vec::from_iter(overloads(plan));
    findings.extend(offloading(plan, variations));
    findings.extend(worth(plan, variations));
    findings.extend((plan.chosen().setup[Setting::EngineCache] > 0.0).then(|| gpu_memory(plan, variations)));
    findings.extend(limits(plan));
    findings
}

/// Warns of a prompt that a real engine would refuse, because one such request can decide the whole plan.
pub fn oversized_prompt(trace: &Prepared, setup: &Setup) -> Option<String> {
    let longest = f64::from(trace.requests.iter().map(|request| request.info.input_tokens).max()?);
    let room = setup[Setting::EngineCache] / setup[Setting::TokenBytes];
    (room > 0.0 && longest > room).then(|| {
        format!(
            "The longest prompt has {} tokens, but the KV cache of an engine holds {}. The plan computes it anyway, so remove such \
             requests or raise engine.gpus.",
            Unit::Count.show(longest),
            Unit::Count.show(room)
        )
    })
}

fn overloads(plan: &Plan) -> impl Iterator<Item = String> {
    let sheet = &plan.chosen().sheet;
    let resources = [
        (
            "engine_load",
            "The engines need {} of their time for prefill, which leaves little for decoding. Raise engines.",
        ),
        (
            "without.engine_load",
            "With GPU memory only, the engines need {} of their time for prefill, so their queues are long.",
        ),
        ("memory_load", "Requests wait for room in the KV cache of the GPUs {} of the time. Raise engines."),
        ("nvme_load", "The disks are busy {} of the time. Add disks (nvme.read, nvme.write) or DRAM."),
        ("network_load", "The network is busy {} of the time. Raise link.rate or routing.sticky."),
    ];
    resources
        .into_iter()
        .filter(|(load, _)| sheet.value(load) > BUSY)
        .map(|(load, text)| text.replace("{}", &sheet.show(load)))
}

/// Says when a store is worth its cost, and when it is not.
fn worth(plan: &Plan, variations: &Variations) -> Vec<String> {
    let (sheet, mut findings) = (&plan.chosen().sheet, Vec::new());
    let (_, best) = variations.enough();
    if plan.goals.are_set() {
        findings.push(match answer::cheapest(plan, Side::Without) {
            Some(alone) => format!("With GPU memory only, your goals need {}.", answer::priced(alone, Side::Without)),
            None => "With GPU memory only, no setup that was tried meets your goals.".to_owned(),
        });
    }
    if sheet.value("ttft_mean") > sheet.value("without.ttft_mean") * (1.0 + NOTICEABLE) {
        findings.push("Loading is slower than computing. Do not use a store with these disks and links.".to_owned());
    }
    if best - sheet.value("without.hit_rate") < 0.02 && plan.chosen().setup[Setting::Warmup] == 0.0 {
        findings.push(format!(
            "No store can add much: only {} of the tokens ever return, and the engines' own caches have {}. A store is only of use \
             here if the cache must survive restarts.",
            Unit::Share.show(best),
            sheet.show("without.hit_rate")
        ));
    } else if sheet.value("gpu_hours_saved") > 0.0 {
        let price = Unit::Dollars.show(sheet.value("cost.store") / sheet.value("gpu_hours_saved"));
        findings.push(format!(
            "Compared with GPU memory only, KVKeep saves {} GPU hours a day. It pays for itself if a GPU hour costs more than {price} \
             (this plan: {}), and if the saved hours are used for other requests or not bought.",
            sheet.show("gpu_hours_saved"),
            sheet.show("gpu.price")
        ));
    }
    findings
}

/// Says what vLLM's own offloading could do beyond the simulation.
fn offloading(plan: &Plan, variations: &Variations) -> Vec<String> {
    let (chosen, mut findings) = (plan.chosen(), Vec::new());
    let (sheet, size) = (&chosen.sheet, chosen.setup[Setting::OffloadingDram]);
    let from_disks = (sheet.value("tokens.nvme") + sheet.value("tokens.remote_nvme")) / sheet.value("input_tokens");
    if from_disks >= 0.01 && sheet.value("nvme_writes_per_day") > 0.0 {
        findings.push(format!(
            "KVKeep loads {} of the prompt tokens from NVMe. The tier fs of vLLM's offloading could find similar hits there, but is not \
             in the comparison because it never deletes a file: it would fill {} in about {}, unless you clean it yourself.",
            Unit::Share.show(from_disks),
            sheet.show("nvme"),
            Unit::Seconds.show(sheet.value("nvme") / sheet.value("nvme_writes_per_day") * DAY_SECONDS)
        ));
    }
    let twice = variations.sensitivities.iter().find(|varied| varied.setting == Setting::OffloadingDram);
    if let Some(twice) = twice.map(|varied| &varied.results[1].sheet)
        && twice.value("offloading.saving") > sheet.value("offloading.saving").max(0.0)
    {
        findings.push(format!(
            "With {} of DRAM instead of {}, offloading would save {} a day. If your hosts have that much, set offloading.dram.",
            twice.show("offloading.dram"),
            Unit::Bytes.show(size),
            twice.show("offloading.saving")
        ));
    }
    findings
}

/// Compares the setup with and without the tier `gpu`.
fn gpu_memory(plan: &Plan, variations: &Variations) -> String {
    let chosen = &plan.chosen().sheet;
    let other = &variations.other_gpu_tier.sheet;
    let (with, without) = if chosen.value("gpu_tier") > 0.0 { (chosen, other) } else { (other, chosen) };
    let advice = match with.value("ttft_mean") < without.value("ttft_mean") * (1.0 - NOTICEABLE) {
        true => "Give a part of the GPU memory to KVKeep",
        false => "Leave the GPU memory to the engines, unless they restart often",
    };
    format!(
        "{advice}: the mean time to first token is {} if KVKeep gets {} of each engine, and {} if it gets none.",
        with.show("ttft_mean"),
        with.show("gpu_tier"),
        without.show("ttft_mean")
    )
}

/// Names the limits of the hardware and of the plan itself.
fn limits(plan: &Plan) -> Vec<String> {
    let (chosen, mut findings) = (plan.chosen(), Vec::new());
    let sheet = &chosen.sheet;
    let hit_rate = |setup: &&Sheet| setup.value("hit_rate") >= sheet.value("hit_rate") - 0.01;
    let is_alike = |setup: &&Sheet| {
        plan.search.swept.iter().all(|s| *s == Setting::Nvme || setup.value(s.name()) == sheet.value(s.name()))
    };
    let others = plan.search.tried.iter().map(|setup| &setup.sheet).filter(is_alike).filter(hit_rate);
    let smallest = others.min_by(|a, b| a.value("nvme").total_cmp(&b.value("nvme")));
    if let Some(small) =
        smallest.filter(|small| small.value("nvme") < sheet.value("nvme") && small.value("nvme_wear") > 1.0)
        && !plan.goals.are_set()
    {
        findings.push(format!(
            "{} of NVMe give almost the same hits. The plan has {}, because smaller disks wear out sooner and are not cheaper in the end.",
            small.show("nvme"),
            sheet.show("nvme")
        ));
    }
    if sheet.value("nvme_wear") > 1.0 {
        findings.push(format!(
            "Each node writes {} a day, which is {} times what the warranty of its disks allows. The cost includes their earlier \
             replacement.",
            sheet.show("nvme_writes_per_day"),
            Unit::Number.show(sheet.value("nvme_wear"))
        ));
    }
    if sheet.value("node_blocks") > DEFAULT_MAX_BLOCKS {
        findings.push(format!(
            "A full node has {} blocks. If its engines store them without their order, as LMCache does, raise its setting limits.max_blocks.",
            sheet.show("node_blocks")
        ));
    }
    if !chosen.with.has_evicted {
        findings.push(format!(
            "The workload of {} does not fill the cache. Prompts that return after a longer time are not in it, so a longer trace \
             can show more hits.",
            sheet.show("duration")
        ));
    }
    let is_largest = |setting: &&Setting| {
        let values = || plan.search.tried.iter().map(|other| other.setup[**setting]);
        chosen.with.has_evicted
            && values().all(|value| value <= chosen.setup[**setting])
            && values().any(|value| value < chosen.setup[**setting])
    };
    for tier in
        plan.search.swept.iter().filter(|setting| [Setting::Dram, Setting::Nvme].contains(setting)).filter(is_largest)
    {
        findings.push(format!(
            "The best size of {0} is the largest one that was tried. Try more with --sweep {0}=FROM..TO.",
            tier.name()
        ));
    }
    findings
}

/// Returns the assumptions that matter most, as pairs of a subject and a sentence.
pub fn assumptions(plan: &Plan) -> Vec<(&'static str, String)> {
    let sheet = &plan.chosen().sheet;
    let show = |name| sheet.show(name);
    let files = merge::name_of(&plan.sources);
    let alike = plan.sources.chunk_by(|a, b| a.recognized == b.recognized);
    let recognized = Vec::from_iter(alike.map(|alike| match alike.len() == plan.sources.len() {
        true => format!("{}.", alike[0].recognized),
        false => format!("{}: {}.", merge::name_of(alike), alike[0].recognized),
    }));
    let (requests, tokens, duration) = (show("requests"), show("input_tokens"), show("duration"));
    let fill =
        if sheet.value("warmup") > 0.0 { "earlier requests have filled the caches" } else { "the caches are empty" };
    let method = match &plan.busy_hour {
        Some(hour) => daily_users::method(hour, sheet),
        None => format!("Numbers per day assume this rate for 24 hours. At its start, {fill}."),
    };
    vec![
        ("Workload", format!("{requests} requests with {tokens} prompt tokens in {duration}, from {files}. {method}")),
        ("Read as", recognized.join(" ")),
        ("Model", model(plan)),
        (
            "Engines",
            format!(
                "{} x {} GPUs. Each engine computes {} tokens a second at the start of a prompt, and has {} for its own cache. {} of the \
                 requests go to the engine of their session. Answers are decoded if the workload has their lengths.",
                show("engines"),
                show("engine.gpus"),
                show("engine.prefill"),
                show("engine.cache"),
                show("routing.sticky")
            ),
        ),
        (
            "Offloading",
            format!(
                "With vLLM's OffloadingConnector, the engines of a host divide {} of DRAM (offloading.dram) into separate pools, which \
                 evict the least recently used blocks and cost only their memory. A restart would empty them, but is not simulated.",
                show("offloading.dram")
            ),
        ),
        (
            "Speeds",
            format!(
                "A node reads {} from DRAM, {} from NVMe and {} from the network.",
                show("dram.read"),
                show("nvme.read"),
                show("link.rate")
            ),
        ),
        (
            "Prices",
            format!(
                "A GPU costs {} an hour, and the processors of a node {}. A GiB costs {} a month as DRAM, and {} as NVMe.",
                show("gpu.price"),
                show("node.price"),
                show("dram.price"),
                show("nvme.price")
            ),
        ),
        (
            "Eviction",
            format!(
                "If a tier is full, the policy {} evicts {}, {}.",
                plan.policy,
                if plan.policy == PolicyKind::Lru {
                    "the least recently used blocks"
                } else {
                    "the blocks that it expects to return last"
                },
                if plan.has_hints { "with hints of the clients" } else { "without added hints" }
            ),
        ),
    ]
}

/// Says which numbers the model has, where they come from, and what was assumed for them.
fn model(plan: &Plan) -> String {
    let chosen = plan.chosen();
    let [token, active, weights] =
        ["model.token_bytes", "model.active_parameters", "model.weight_bytes"].map(|name| chosen.sheet.show(name));
    let stored = (chosen.setup[Setting::StoredRatio] != 1.0).then(|| Unit::Bytes.show(chosen.setup.cached_bytes()));
    let has_checkpoints = chosen.setup[Setting::CheckpointBytes] > 0.0;
    let cause = if has_checkpoints { "windows and states" } else { "full blocks" };
    let stored = stored.map_or(String::new(), |bytes| format!(" ({bytes} with this workload's {cause})"));
    let numbers = format!("{token} of KV cache per token{stored}, {active} active parameters and {weights} of weights");
    let Some(model) = &plan.model else { return format!("It has {numbers}.") };
    let recognized = model.recognized.as_ref().map_or(String::new(), |facts| format!(" ({facts})"));
    let own = model
        .settings
        .iter()
        .map(|own| (own.0, own.1))
        .chain([(Setting::TokenBytes, chosen.setup.layout().token_bytes())]);
    let replaced = own.filter(|own| chosen.setup[own.0] != own.1).map(|own| own.0.name());
    let replaced = Some(Vec::from_iter(replaced).join(" and ")).filter(|names| !names.is_empty());
    let replaced = replaced.map_or(String::new(), |names| format!(", except for your {names}"));
    let first = format!("{numbers}, from {}{recognized}{replaced}.", model.origin);
    model.assumptions.iter().fold(first, |text, sentence| text + " " + sentence)
}
