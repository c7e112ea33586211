//! The files in `ops/dist` and `ops/helm` agree with the server. `make dist-check` tests the packages themselves.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use kvkeep_tests::node::binary;

const VERSION: &str = env!("CARGO_PKG_VERSION");
const PROGRAMS: [&str; 6] = ["kvkeep", "kvkeepd", "kvkeepctl", "kvkeep-bench", "kvkeep-gateway", "kvkeep-agent"];
const UNIT: &str = "ops/dist/deb/kvkeepd.service";
const COMPOSE: &str = "ops/dist/compose.yaml";
const POD: &str = "ops/helm/kvkeep/templates/_pod.tpl";

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn read(path: &str) -> String {
    std::fs::read_to_string(root().join(path)).unwrap_or_else(|e| panic!("{path}: {e}"))
}

/// The values after each `name` in a file.
fn values(path: &str, name: &str) -> Vec<String> {
    let text = read(path);
    let lines = text.lines().filter_map(|line| line.trim().strip_prefix(name));
    let found: Vec<_> = lines.filter_map(|line| line.split_whitespace().next()).map(str::to_owned).collect();
    assert!(!found.is_empty(), "{path} has no {name}");
    found
}

/// The output of `kvkeepd` with the configuration of the Debian package.
fn kvkeepd(arguments: &[&str]) -> String {
    let folder = tempfile::tempdir().expect("a folder");
    let mut command = Command::new(binary("kvkeepd"));
    command.arg("--config").arg(root().join("ops/dist/deb/kvkeep.toml")).arg("--data-dir").arg(folder.path());
    let output = command.args(["--nvme-bytes", "1GiB"]).args(arguments).output().expect("kvkeepd starts");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).expect("the output is UTF-8")
}

#[test]
fn every_package_gives_the_server_the_time_to_stop() {
    let settings = kvkeepd(&["config", "show"]);
    let (_, shutdown) = settings.split_once("[shutdown]\ntimeout_ms = ").expect("the setting");
    let timeout_ms: u64 = shutdown.lines().next().unwrap_or_default().parse().expect("a number");
    let mut of_compose = values(COMPOSE, "stop_grace_period:");
    let of_gateway = values("ops/dist/deb/kvkeep-gateway.service", "TimeoutStopSec=");
    assert_eq!(of_compose.pop(), Some(format!("{}s", of_gateway[0])), "the gateway is the last service");
    // The chart computes its grace period from the setting, which tests/packages/chart.py checks with Helm.
    assert!(read(POD).contains(&format!("| default \"{timeout_ms}\"")), "the chart assumes another default");
    let given = [values(UNIT, "TimeoutStopSec="), of_compose];
    for seconds in given.into_iter().flatten() {
        let seconds: u64 = seconds.trim_end_matches('s').parse().expect("a number");
        assert!(seconds == 30 && timeout_ms < 30_000, "{seconds} s for a stop of {timeout_ms} ms");
    }
}

#[test]
fn packages_set_only_variables_that_the_server_has() {
    let help = kvkeepd(&["--help"]).split_whitespace().collect::<Vec<_>>().join(" ");
    let gateway_help = Command::new(binary("kvkeep-gateway")).arg("--help").output().expect("it starts").stdout;
    let gateway_help = String::from_utf8_lossy(&gateway_help);
    for path in [UNIT, COMPOSE, POD, "ops/dist/image/Containerfile"] {
        let text = read(path);
        let (server, gateway) = text.split_once("\n  gateway:\n").unwrap_or((&text, ""));
        // The image also has the variable of kvkeepctl.
        for name in variables(server).into_iter().filter(|name| *name != "KVKEEP_ENDPOINT") {
            assert!(help.contains(&format!("[env: {name}]")), "{path}: kvkeepd does not have {name}");
        }
        assert!(variables(gateway).is_subset(&variables(&gateway_help)), "{path}: {:?}", variables(gateway));
    }
}

fn variables(text: &str) -> BTreeSet<&str> {
    text.split(|c: char| !c.is_ascii_uppercase() && c != '_').filter(|name| name.starts_with("KVKEEP_")).collect()
}

#[test]
fn every_program_has_man_pages_and_completion() {
    let share = tempfile::tempdir().expect("a folder");
    let mut write = Command::new(root().join("ops/dist/share"));
    write.arg(share.path()).args(PROGRAMS.map(binary)).env("KVKEEP_DRAM_BYTES", "wrong");
    let mut check = Command::new(root().join("tests/packages/share"));
    check.arg(share.path()).args(PROGRAMS);
    for mut command in [write, check] {
        let output = command.output().expect("the script starts");
        assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
    }
    let internal = std::fs::read_to_string(share.path().join("bash-completion/completions/kvkeep-bench"));
    assert!(!internal.expect("a script").contains("bare-server"));
}

#[test]
fn help_stays_narrow_in_a_wide_terminal() {
    for program in PROGRAMS {
        let output = Command::new(binary(program)).arg("--help").env("COLUMNS", "300").output().expect("it starts");
        let widest = String::from_utf8_lossy(&output.stdout).lines().map(|line| line.chars().count()).max();
        assert!(widest.is_some_and(|widest| widest <= 100), "{program}: {widest:?} columns");
    }
}

#[test]
fn the_chart_and_the_compose_file_have_the_version_of_the_server() {
    let chart = "ops/helm/kvkeep/Chart.yaml";
    assert_eq!([values(chart, "version:"), values(chart, "appVersion:")].concat(), [VERSION, VERSION]);
    assert_eq!(values(COMPOSE, "image:"), vec![format!("kvkeep:{VERSION}"); 2]);
}

#[test]
fn the_bill_of_materials_has_the_libraries_and_no_paths() {
    let output = Command::new(root().join("ops/dist/sbom")).arg("glibc=2.36").output().expect("ops/dist/sbom starts");
    let text = String::from_utf8(output.stdout).expect("JSON is UTF-8");
    assert!(output.status.success() && text.starts_with('{'), "{}", String::from_utf8_lossy(&output.stderr));
    for library in ["pkg:cargo/tokio@1", "pkg:generic/rocksdb@", "pkg:generic/lz4@", "pkg:generic/glibc@2.36"] {
        assert!(text.contains(library), "{library} is missing");
    }
    let root = root().canonicalize().expect("the repository");
    assert!(!text.contains("file:") && !text.contains(&*root.to_string_lossy()));
}
