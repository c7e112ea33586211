//! The plan as JSON. The names are stable, because scripts and `kvkeepd --plan` use them.

use kvkeep_core::forecast::PLAN_SCHEMA;
use serde_json::{Map, Value, json};

use super::figures::{Evaluation, Side};
use super::variations::Variations;
use super::{Plan, advice, answer};
use crate::policy::sampling::SAMPLES;

/// Returns the JSON. `figures` has all numbers of the chosen setup with their origins. Other setups have only the values of the same
/// numbers, so the same formulas apply to them.
pub fn of(plan: &Plan, variations: &Variations) -> Value {
    let chosen = plan.chosen();
    let sensitivities = variations.sensitivities.iter().map(|sensitivity| {
        let [half, twice] = sensitivity.results.each_ref().map(values);
        json!({ "setting": sensitivity.setting.name(), "half": half, "twice": twice })
    });
    let answer = answer::of(plan);
    let assumptions =
        advice::assumptions(plan).into_iter().map(|(subject, text)| json!({ "subject": subject, "text": text }));
    json!({
        "schema": PLAN_SCHEMA,
        "answer": answer.to_string(),
        "decision": answer,
        "findings": ([plan.warnings.clone(), advice::findings(plan, variations)].concat()),
        "assumptions": assumptions.collect::<Value>(),
        "sources": plan.sources,
        "block_tokens": plan.block_tokens,
        "model": plan.model_name,
        "model_source": plan.model,
        "policy": plan.policy.word(),
        "goals": plan.goals,
        "meets_goals": plan.goals.shortfall_of(chosen, Side::KvKeep) == 0.0,
        "figures": chosen.sheet,
        "ttft_percentiles": { "with": chosen.with.ttft, "without": chosen.without.ttft, "offloading": chosen.offloading.ttft },
        "curve": { "samples": SAMPLES, "one_block_in": variations.sample, "points": variations.curve },
        "search": plan.search.tried.iter().map(values).collect::<Value>(),
        "sensitivity": sensitivities.collect::<Value>(),
        "growth": variations.growth.iter().map(|(_, grown)| values(grown)).collect::<Value>(),
        "other_gpu_tier": values(&variations.other_gpu_tier),
        "node": chosen.forecast(),
    })
}

fn values(evaluation: &Evaluation) -> Value {
    evaluation.sheet.0.iter().map(|figure| (figure.name.to_owned(), json!(figure.value))).collect::<Map<_, _>>().into()
}
