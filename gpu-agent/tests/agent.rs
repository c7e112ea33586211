//! `kvkeep-agent` with the driver of `tests/fake-cuda`, and with broken ones.

#[path = "../../tests/server/src/seeds.rs"]
mod seeds;

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

const NO_TRIALS: (&str, &str) = ("KVKEEP_CUDA_AVOID", "batch,strided,kernel");

/// The library that `cargo build -p fake-cuda` puts beside the agent.
fn fake_driver() -> PathBuf {
    Path::new(env!("CARGO_BIN_EXE_kvkeep-agent")).with_file_name("libfake_cuda.so")
}

fn agent(driver: &Path, args: &[&str], environment: &[(&str, &str)]) -> (Output, String) {
    assert!(driver.exists(), "{} is missing: run `make programs` first", driver.display());
    let mut command = Command::new(env!("CARGO_BIN_EXE_kvkeep-agent"));
    let output = command
        .args(args)
        .env("LD_PRELOAD", driver)
        .envs(environment.iter().copied())
        .output()
        .expect("cargo has built it");
    let text = String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned();
    assert!(output.status.code().is_some(), "kvkeep-agent ended with {}: {text}", output.status);
    (output, text)
}

#[test]
fn probe_shows_the_gpus_and_how_disks_reach_them() {
    let (output, text) = agent(&fake_driver(), &["probe"], &[("FAKE_CUDA_DEVICES", "2")]);
    assert!(output.status.success() && text.contains("for CUDA 13.0"), "{text}");
    assert!(text.contains("GPU 1        fake CUDA device (host memory), 8 GiB") && text.contains("staged"), "{text}");
    let (_, json) = agent(&fake_driver(), &["probe", "--json"], &[]);
    let json: serde_json::Value = serde_json::from_str(&json).unwrap();
    assert_eq!(json["gpus"][0]["memory_bytes"], 8u64 << 30);
}

#[test]
fn a_host_without_a_gpu_fails_and_gets_the_reason() {
    let (output, text) = agent(&fake_driver(), &["probe"], &[("FAKE_CUDA_DEVICES", "0")]);
    assert!(output.status.code() == Some(1) && text.contains("has found no GPU"), "{text}");
    let (output, text) = agent(&fake_driver(), &["selftest"], &[("FAKE_CUDA_DEVICES", "0")]);
    assert!(!output.status.success() && text.contains("has found no GPU"), "{text}");
    // The stub of the CUDA toolkit fails in this way.
    let (output, text) = agent(&fake_driver(), &["probe"], &[("FAKE_CUDA_FAIL", "cuInit:1:34")]);
    assert!(output.status.code() == Some(1) && text.contains("LD_LIBRARY_PATH"), "{text}");
}

#[test]
fn the_stub_of_the_toolkit_does_not_hide_the_driver() {
    let stubs = tempfile::tempdir().unwrap();
    std::fs::write(stubs.path().join("stub.c"), "int cuInit(unsigned flags) { return 34; }\n").unwrap();
    let flags = ["-shared", "-fPIC", "-Wl,-soname,libcuda.so.1", "-o", "libcuda.so", "stub.c"];
    assert!(Command::new("cc").args(flags).current_dir(&stubs).status().unwrap().success());
    let (_, text) = agent(&fake_driver(), &["probe"], &[("LD_LIBRARY_PATH", stubs.path().to_str().unwrap())]);
    assert!(text.contains("fake CUDA device"), "{text}");
}

#[test]
fn a_call_that_ends_the_gpu_in_its_trial_can_be_avoided() {
    let crash = ("FAKE_CUDA_FAIL", "cuMemcpyBatchAsync_v2:1:700");
    let arguments = ["selftest", "--operations", "50"];
    let (output, text) = agent(&fake_driver(), &arguments, &[crash]);
    assert!(!output.status.success() && text.contains("KVKEEP_CUDA_AVOID=batch"), "{text}");
    let (output, text) = agent(&fake_driver(), &arguments, &[crash, ("KVKEEP_CUDA_AVOID", "batch")]);
    assert!(output.status.success(), "{text}");
}

#[test]
fn a_failed_or_skipped_trial_is_never_reported_as_ok() {
    let selftest = |environment| agent(&fake_driver(), &["selftest", "--operations", "50"], environment);
    let (output, text) = selftest(&[]);
    assert!(output.status.success() && text.contains("ok       kernel\n") && text.contains("\nOK: "), "{text}");
    let (output, text) = selftest(&[NO_TRIALS]);
    assert!(output.status.success() && text.contains("INCOMPLETE (without strided, batch, kernel)"), "{text}");
    // With the code 0, a call silently does nothing.
    let (output, text) =
        selftest(&[("FAKE_CUDA_FAIL", "cuMemcpyBatchAsync_v2:1:801,cuMemcpy2DAsync_v2:1:0,cuLaunchKernel:1:1")]);
    assert!(output.status.code() == Some(1) && text.contains("FAILED (strided, batch, kernel)"), "{text}");
}

#[test]
fn an_argument_stays_text_in_an_error() {
    let (output, text) = agent(&fake_driver(), &["man", "/dev/null/\x1b[31m\u{9b}"], &[]);
    assert!(!output.status.success() && text.contains(r"/dev/null/\u{1b}[31m\u{9b}"), "{text:?}");
}

#[test]
fn an_old_driver_without_all_functions_is_an_error_and_no_panic() {
    let folder = tempfile::tempdir().unwrap();
    let (source, library) = (folder.path().join("old.c"), folder.path().join("libcuda.so.1"));
    std::fs::write(&source, "int cuInit(unsigned flags) { return 0; }\n").unwrap();
    let mut compiler = Command::new("cc");
    compiler.args(["-shared", "-fPIC", "-Wl,-soname,libcuda.so.1", "-o"]).args([&library, &source]);
    assert!(compiler.status().unwrap().success());
    let (output, text) = agent(&library, &["probe"], &[]);
    assert!(
        output.status.code() == Some(1) && text.contains("too old") && text.contains("cuDriverGetVersion"),
        "{text}"
    );
}

#[test]
fn random_copies_with_faults_have_the_right_bytes_and_leak_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let report = folder.path().join("report");
    let environment = [("FAKE_CUDA_REPORT", report.to_str().unwrap())];
    let seed = seeds::seed_or(1).to_string();
    let arguments = ["selftest", "--operations", "1600", "--faults", "--seed", &seed];
    let (output, text) = agent(&fake_driver(), &arguments, &environment);
    assert!(output.status.success(), "{text}");
    let report: serde_json::Value = serde_json::from_str(&std::fs::read_to_string(report).unwrap()).unwrap();
    assert_eq!(report["unregistered_copies"], 0, "{report}");
    assert!(report["leaked"].as_object().unwrap().values().all(|leaked| leaked == 0), "{report}");
}

#[test]
fn after_a_permanent_error_all_copies_end() {
    let (output, text) = agent(&fake_driver(), &["selftest"], &[("FAKE_CUDA_FAIL", "copy:300:700")]);
    assert_eq!(output.status.code(), Some(1), "{text}");
    assert!(text.contains("the GPU has failed") && text.contains("CUDA_ERROR_ILLEGAL_ADDRESS"), "{text}");
}

#[test]
fn pieces_are_copied_in_batches_where_the_driver_supports_them() {
    let functions = ["cuMemcpyBatchAsync", "cuMemcpyBatchAsync_v2"];
    let unsupported = "cuMemcpyBatchAsync_v2:1:801";
    for (version, failure, used) in
        [("12040", "", [false; 2]), ("12080", "", [true, false]), ("13000", unsupported, [false, true])]
    {
        let folder = tempfile::tempdir().unwrap();
        let report = folder.path().join("report");
        let environment = [
            ("FAKE_CUDA_REPORT", report.to_str().unwrap()),
            ("FAKE_CUDA_VERSION", version),
            ("FAKE_CUDA_FAIL", failure),
        ];
        let (output, text) = agent(&fake_driver(), &["selftest", "--operations", "200"], &environment);
        assert_eq!(output.status.success(), failure.is_empty(), "{version}: {text}");
        assert!(text.contains("ok       random copies"), "{version}: {text}");
        let report: serde_json::Value = serde_json::from_str(&std::fs::read_to_string(report).unwrap()).unwrap();
        assert_eq!(functions.map(|function| report["calls"][function].is_u64()), used, "{version}: {report}");
    }
}

#[test]
fn only_the_fatal_errors_of_cuda_end_the_use_of_a_gpu() {
    // No version of CUDA has the last code.
    for (code, is_fatal) in [(226, true), (721, true), (810, true), (911, true), (712, false), (4242, false)] {
        let failure = format!("cuMemHostRegister_v2:1:{code}");
        let (output, text) =
            agent(&fake_driver(), &["selftest", "--operations", "10"], &[("FAKE_CUDA_FAIL", &failure), NO_TRIALS]);
        assert!(!output.status.success() && text.contains(&format!("code={code}")), "{text}");
        assert_eq!(text.contains("the GPU has failed"), is_fatal, "{text}");
    }
}
