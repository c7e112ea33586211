//! The ways in which `--model` finds a `config.json`. The hub is a server on the loopback interface.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::path::Path;

use serde_json::{Value, json};

use super::{bench, figure, skewed};

const CONFIG: &str = r#"{
    "model_type": "llama", "num_hidden_layers": 10, "hidden_size": 1000, "num_attention_heads": 10, "num_key_value_heads": 2,
    "intermediate_size": 3000, "vocab_size": 5000, "tie_word_embeddings": true, "torch_dtype": "bfloat16"
}"#;
const MODELOPT: &str = r#"{"quantization": {"quant_algo": "FP8", "kv_cache_quant_algo": "FP8"}}"#;
const TOKEN: &str = "hf_secret";

/// Plans with a model. Returns the JSON, or the error.
fn plan(folder: &Path, model: &str, environment: &[(&str, &str)]) -> Result<Value, String> {
    let mut command =
        bench(folder, "plan --trace trace.jsonl --set dram=1G --set nvme=0 --policy lru --json - --model");
    let output = command.args(model.split(' ')).envs(environment.iter().copied()).output().unwrap();
    let errors = String::from_utf8(output.stderr).unwrap();
    assert!(!errors.contains(TOKEN), "{errors}");
    if output.status.success() { Ok(serde_json::from_slice(&output.stdout).unwrap()) } else { Err(errors) }
}

/// Checks the numbers of [`CONFIG`], and returns where they come from.
fn origin(plan: &Value) -> &str {
    let parameters = 5000.0 * 1000.0 + 10.0 * 1000.0 * (2.0 * 1000.0 + 2.0 * 200.0 + 3.0 * 3000.0);
    let numbers = ["model.token_bytes", "model.active_parameters", "model.weight_bytes"].map(|name| figure(plan, name));
    assert_eq!(numbers, [2.0 * 10.0 * 200.0 * 2.0, parameters, 2.0 * parameters]);
    assert_eq!(
        plan["model_source"]["recognized"],
        "llama, 10 layers with 2 KV heads of size 100, 119 million parameters in bfloat16"
    );
    plan["model_source"]["origin"].as_str().unwrap()
}

fn write(path: &Path, text: &str) {
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    std::fs::write(path, text).unwrap();
}

/// Starts a hub, and returns its address.
fn hub() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for mut stream in listener.incoming().map(Result::unwrap) {
            let head =
                Vec::from_iter(BufReader::new(&stream).lines().map(Result::unwrap).take_while(|line| !line.is_empty()));
            let has_token = head.iter().any(|line| line.ends_with(&format!(": Bearer {TOKEN}")));
            let path = head[0].split(' ').nth(1).unwrap();
            let (status, body) = match path.strip_suffix("/resolve/main/config.json").unwrap_or(path) {
                "/acme/open" => ("307 Moved\r\nlocation: /files/1", String::new()),
                "/acme/fp8/resolve/main/hf_quant_config.json" => ("200 OK", MODELOPT.to_owned()),
                "/files/1" | "/acme/fp8" => ("200 OK", CONFIG.to_owned()),
                "/acme/gated" if has_token => ("200 OK", CONFIG.to_owned()),
                "/acme/gated" => ("401 No\r\nx-error-code: GatedRepo", String::new()),
                "/acme/mistral/resolve/main/params.json" => ("200 OK", CONFIG.to_owned()),
                "/acme/weights" | "/acme/weights/resolve/main/params.json" | "/acme/mistral" => {
                    ("404 No\r\nx-error-code: EntryNotFound", String::new())
                }
                "/acme/huge" => ("200 OK", " ".repeat(17 << 20)),
                "/acme/busy" => ("503 No", String::new()),
                "/acme/silent" => continue,
                _ => ("401 No", String::new()),
            };
            // The client leaves before the end of a huge answer.
            let _ = write!(
                stream,
                "HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}",
                body.len()
            );
        }
    });
    address
}

#[test]
fn a_model_is_a_file_a_folder_or_a_name_in_the_cache() {
    let folder = skewed(3);
    let folder = folder.path();
    let cached = "hub/models--acme--small";
    write(&folder.join("Qwen3-32B/config.json"), &format!("\u{feff}{}", CONFIG.replace('\n', "\r\n")));
    write(&folder.join(cached).join("snapshots/new/config.json"), CONFIG);
    write(&folder.join(cached).join("snapshots/old/config.json"), "{}");
    write(&folder.join(cached).join("refs/main"), "new");
    for model in ["Qwen3-32B/config.json", "Qwen3-32B/"] {
        assert_eq!(origin(&plan(folder, model, &[]).unwrap()), "Qwen3-32B/config.json");
    }
    let elsewhere = [("HF_HOME", "empty"), ("HF_HUB_CACHE", "hub")];
    for (model, environment) in [(cached, &[][..]), ("acme/small", &[]), ("acme/small", &elsewhere)] {
        assert!(origin(&plan(folder, model, environment).unwrap()).ends_with("snapshots/new/config.json"));
    }
    for (model, expected) in [
        ("Qwen/Qwen3-32B-FP8", "HF_HUB_OFFLINE forbids a download. The most similar built-in model is qwen3-32b."),
        ("hub", "this folder has no config.json. --model takes"),
        ("other/config.json", "there is no such file or folder. --model takes"),
        ("trace.jsonl", "trace.jsonl: line 2 is not valid JSON"),
    ] {
        let error = plan(folder, model, &[]).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn a_configuration_of_only_the_attention_needs_the_parameters() {
    let folder = skewed(3);
    write(
        &folder.path().join("config.json"),
        r#"{"num_hidden_layers": 64, "num_key_value_heads": 8, "head_dim": 128}"#,
    );
    let error = plan(folder.path(), "config.json", &[]).unwrap_err();
    assert!(error.contains("hidden_size is missing") && error.contains("--set model.active_parameters"), "{error}");
    let plan = plan(folder.path(), "config.json --set model.active_parameters=32B", &[]).unwrap();
    assert_eq!(["model.token_bytes", "model.weight_bytes"].map(|name| figure(&plan, name)), [262_144.0, 64e9]);
}

#[test]
fn large_blocks_are_stored_only_if_they_are_full() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let prompts = [1, 2].map(|token| json!({ "time_ms": 1000 * token, "prompt_token_ids": vec![token; 250] }));
    write(&folder.join("trace.jsonl"), &format!("{}\n{}\n", prompts[0], prompts[1]));
    write(&folder.join("llama.json"), CONFIG);
    write(
        &folder.join("minimax.json"),
        &CONFIG.replace(r#""llama","#, r#""minimax_m3_vl_text", "index_head_dim": 128,"#),
    );
    for (model, block, stored_tokens) in
        [("llama.json", 16.0, 250.0), ("llama.json --set engine.block=64", 64.0, 192.0), ("minimax.json", 128.0, 128.0)]
    {
        let plan = plan(folder, model, &[]).unwrap();
        assert_eq!(figure(&plan, "engine.block"), block, "{model}");
        assert_eq!((250.0 * figure(&plan, "model.stored_ratio")).round(), stored_tokens, "{model}");
    }
}

#[test]
fn an_unknown_field_about_sizes_is_named() {
    let folder = skewed(3);
    write(&folder.path().join("config.json"), &CONFIG.replace('{', r#"{"memory_heads": 4, "rope_theta": 9,"#));
    let plan = plan(folder.path(), "config.json", &[]).unwrap();
    let findings = plan["findings"].to_string();
    assert!(findings.contains("that the planner does not know: memory_heads."), "{findings}");
}

#[test]
fn a_name_is_downloaded_from_the_hub_or_refused_with_the_cause() {
    let folder = skewed(3);
    let hub = hub();
    let endpoint = hub.replace("//", &format!("//user:{TOKEN}@"));
    let online = [("HF_HUB_OFFLINE", "0"), ("HF_ENDPOINT", hub.as_str())];
    let with = |name, value| [online[0], online[1], (name, value)];
    let open = plan(folder.path(), "acme/open", &with("HF_ENDPOINT", &endpoint)).unwrap();
    assert_eq!(origin(&open), format!("{hub}/acme/open/resolve/main/config.json"));
    let mistral = plan(folder.path(), "acme/mistral", &online).unwrap();
    assert_eq!(origin(&mistral), format!("{hub}/acme/mistral/resolve/main/params.json"));
    origin(&plan(folder.path(), "acme/gated", &with("HF_TOKEN", TOKEN)).unwrap());
    for (model, expected) in [
        ("acme/gated", "is gated: accept its terms"),
        ("acme/unknown", "has no public model of this name"),
        ("acme/weights", "has no config.json"),
        ("acme/huge", "larger than the limit of 16MiB"),
        ("acme/busy", "answered 503"),
        ("acme/silent", "cannot reach http://127.0.0.1"),
    ] {
        let error = plan(folder.path(), model, &online).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
    write(&folder.path().join("token"), &format!("{TOKEN}\n"));
    origin(&plan(folder.path(), "acme/gated", &online).unwrap());
}

/// Returns the bits of a value in the KV cache and of a weight in the layers of [`CONFIG`].
fn bits(plan: &Value) -> [f64; 2] {
    [figure(plan, "model.token_bytes") * 8.0 / 4000.0, (figure(plan, "model.weight_bytes") - 10e6) * 8.0 / 114e6]
}

#[test]
fn a_quantization_is_read_from_the_files_beside_a_configuration_that_leaves_it_open() {
    let mixed =
        r#"{"quantization": {"quantized_layers": {"mlp": {"quant_algo": "NVFP4"}}, "kv_cache_quant_algo": "NVFP4"}}"#;
    for (own, name, text, expected) in [
        ("null", "hf_quant_config.json", MODELOPT, [8.0, 8.0]),
        (r#"{"bits": 4}"#, "hf_quant_config.json", MODELOPT, [16.0, 4.25]),
        (r#"{"quant_algo": "MIXED_PRECISION"}"#, "hf_quant_config.json", mixed, [4.5, 4.25]),
        ("null", "quantize_config.json", r#"{"bits": 8}"#, [16.0, 8.0]),
        ("null", "quant_config.json", r#"{"w_bit": 4}"#, [16.0, 4.25]),
        ("null", "quantization_config.json", r#"{"bits": "2"}"#, [16.0, 2.25]),
        ("null", "params.json", r#"{"quantization": {"qformat_weight": "fp8_e4m3"}}"#, [16.0, 8.0]),
    ] {
        let folder = skewed(3);
        write(&folder.path().join("config.json"), &CONFIG.replace('{', &format!(r#"{{"quantization_config": {own},"#)));
        write(&folder.path().join(name), text);
        assert_eq!(bits(&plan(folder.path(), "config.json", &[]).unwrap()), expected, "{own}, {name}");
    }
}

#[test]
fn a_file_of_quantization_is_downloaded_and_never_skipped_silently() {
    let folder = skewed(3);
    let hub = hub();
    let online = [("HF_HUB_OFFLINE", "0"), ("HF_ENDPOINT", hub.as_str())];
    assert_eq!(bits(&plan(folder.path(), "acme/fp8", &online).unwrap()), [8.0, 8.0]);
    let cached = folder.path().join("hub/models--acme--fp8/snapshots/one");
    write(&cached.join("config.json"), CONFIG);
    assert_eq!(bits(&plan(folder.path(), "acme/fp8", &online).unwrap()), [8.0, 8.0]);
    let findings = plan(folder.path(), "acme/fp8", &[]).unwrap()["findings"].to_string();
    assert!(findings.contains("in hf_quant_config.json, which was not read"), "{findings}");
    write(&cached.join("hf_quant_config.json"), &MODELOPT[..20]);
    let error = plan(folder.path(), "acme/fp8", &[]).unwrap_err();
    assert!(error.contains("hf_quant_config.json: the file is empty or cut off"), "{error}");
}

#[test]
fn the_sizes_are_those_of_the_model_that_vllm_would_load() {
    let folder = skewed(3);
    let draft = r#"{"speculators_config": {"verifier": {"name_or_path": "mistral"}}}"#;
    for (name, text) in [
        ("mistral/config.json", "{}"),
        ("mistral/params.json", CONFIG),
        ("mistral/consolidated.safetensors", ""),
        ("draft/config.json", draft),
        ("circle/config.json", &draft.replace("mistral", "circle")),
    ] {
        write(&folder.path().join(name), text);
    }
    for model in ["mistral", "draft"] {
        assert_eq!(origin(&plan(folder.path(), model, &[]).unwrap()), "mistral/params.json");
    }
    assert!(plan(folder.path(), "circle", &[]).unwrap_err().contains("its verifier circle: this is a draft model"));
}
