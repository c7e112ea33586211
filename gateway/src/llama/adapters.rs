//! The scales of LoRA adapters. The engine keeps its slots and its prompt cache when they change, and then computes wrong tokens.
//!
//! From their first change on, each set of scales therefore counts as a new tenant.

use serde_json::Value;

use super::slot_dir::number_of;

/// Returns a digest of the scales with which the engine computes a request. `requested` is the request's field `lora`.
pub fn scales_of(adapters: &[Value], requested: Option<&Value>) -> u128 {
    let requested = requested.and_then(Value::as_array).filter(|list| !list.is_empty());
    let chosen = requested.map_or(adapters, Vec::as_slice);
    let scale_of = |adapter: &Value| chosen.iter().rfind(|each| each["id"] == adapter["id"])?["scale"].as_f64();
    // An activated adapter leaves the tokens before its invocation alone, and the engine reuses only those.
    let plain = adapters.iter().filter(|adapter| adapter["alora_invocation_tokens"].is_null());
    let bytes: Vec<_> = plain.flat_map(|adapter| (scale_of(adapter).unwrap_or(0.0) as f32).to_le_bytes()).collect();
    number_of(&[&bytes])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_request_with_other_effective_scales_gets_another_digest() {
        let adapters = [
            json!({"id": 0, "scale": f64::from(0.1f32)}),
            json!({"id": 1, "scale": 0.0}),
            json!({"id": 2, "scale": 1.0, "alora_invocation_tokens": [7]}),
        ];
        let is_same = |requested| scales_of(&adapters, Some(&requested)) == scales_of(&adapters, None);
        assert!(is_same(json!([])) && is_same(json!([{"id": 0, "scale": 0.1}])));
        assert!(!is_same(json!([{"id": 0, "scale": 0.2}])) && !is_same(json!([{"id": 1, "scale": 0.0}])));
    }
}
