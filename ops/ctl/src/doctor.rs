//! `doctor`: checks this machine, the connection to the server, and the versions of both.
//!
//! Scripts rely on the exit code under both names. `kvkeep doctor` asks whether an engine would get its server, so it starts a
//! private one and waits. `kvkeepctl doctor` asks whether this machine could run a server, and starts nothing.

mod rdma;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use kvkeep_client::embedded::LocalEndpoint;
use kvkeep_client::{Client, Route, Transport};
use kvkeep_help::is_called_as_kvkeep;
use serde_json::{Value, json};

use crate::args::DoctorArgs;
use crate::checks::{self, Check, Severity};
use crate::common_args::Connection;
use crate::failure::{Failure, Outcome};
use crate::kvkeepd;
use crate::output::{Output, cell, own_name};
use crate::plain_blocks::{self, BlockEncryption};
use crate::server::{self, Server};

const OWN_VERSION: &str = env!("CARGO_PKG_VERSION");
/// What only Python can find out, from `python/kvkeep/_doctor.py`.
const PYTHON_CHECKS: &str = "_KVKEEP_PYTHON_CHECKS";
const START_WAIT: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// `doctor`
pub async fn run(args: &DoctorArgs, connection: &Connection, out: Output) -> Outcome {
    let (mut about_server, mut data_dir) = (Vec::new(), None);
    if !args.offline {
        let mut connection = connection.clone();
        connection.endpoint = args.server.clone().unwrap_or(connection.endpoint);
        let wait = args.timeout.unwrap_or(if is_called_as_kvkeep() { START_WAIT } else { Duration::ZERO });
        (about_server, data_dir) = check_server(&connection, wait, out).await;
    }
    let data_dir = args.data_dir.clone().or(data_dir).unwrap_or_else(|| PathBuf::from("."));
    let mut all = checks::machine(&data_dir, &args.dram_dir);
    let replies = about_server.first().is_some_and(|endpoint| endpoint.level == Severity::Ok);
    if replies && is_called_as_kvkeep() && args.data_dir.is_none() {
        // The server may run elsewhere, and an engine's container needs no room for another.
        for check in &mut all {
            check.level = check.level.min(Severity::Warn);
        }
    }
    all.extend(python_checks());
    all.extend(program().await);
    all.extend(about_server);

    let worst = all.iter().map(|c| c.level).max().unwrap_or(Severity::Ok);
    out.print_as("doctor", json!({ "worst": worst, "checks": all }), |report| {
        let line = |check: &Value| {
            let [level, name, found, advice] =
                ["level", "name", "found", "advice"].map(|name| cell(name, &check[name]));
            let advice = if advice == "-" { String::new() } else { format!("{:23}-> {advice}\n", "") };
            format!("{level:<6}{name:<17}{found}\n{advice}")
        };
        report["checks"].as_array().into_iter().flatten().map(line).collect()
    })?;
    match worst {
        Severity::Bad => Err(Failure::failed("a check has failed: see the lines with `bad`")),
        Severity::Ok | Severity::Warn => Ok(()),
    }
}

fn python_checks() -> impl Iterator<Item = Check> {
    let all: Value = serde_json::from_str(&std::env::var(PYTHON_CHECKS).unwrap_or_default()).unwrap_or_default();
    ["Python package", "engines", "CUDA"].into_iter().filter_map(move |name| {
        let (found, advice) = (all[name][0].as_str()?, all[name][1].as_str()?);
        Some(Check::new(name, if advice.is_empty() { Severity::Ok } else { Severity::Warn }, found, advice))
    })
}

async fn connect(connection: &Connection, wait: Duration, out: Output) -> Outcome<Server> {
    let began = Instant::now();
    // A private server runs while it has a client.
    let _starter = if is_called_as_kvkeep() && connection.endpoint.parse::<LocalEndpoint>().is_ok() {
        Some(Client::connect(server::config(connection, &connection.endpoint)).await?)
    } else {
        None
    };
    loop {
        match Server::connect(connection, out).await {
            Err(e) if e.is_unreachable() && began.elapsed() < wait => tokio::time::sleep(RETRY_PAUSE).await,
            connected => return connected,
        }
    }
}

/// Checks the connection, the version and the warnings of the server. Also returns its data folder.
async fn check_server(connection: &Connection, wait: Duration, out: Output) -> (Vec<Check>, Option<PathBuf>) {
    const NAME: &str = "endpoint";
    let server = match connect(connection, wait, out).await {
        Ok(server) => server,
        Err(e) => {
            let advice = e.advice.as_deref().unwrap_or("use --offline to skip this check");
            // A private server runs only while an engine uses it.
            let private = connection.endpoint.parse::<LocalEndpoint>().ok();
            let level = if private.is_some() && !is_called_as_kvkeep() { Severity::Warn } else { Severity::Bad };
            return (vec![Check::new(NAME, level, e.message, advice)], private.map(|local| local.folder().to_owned()));
        }
    };
    let hello = server.client.hello();
    let found = format!("{}: node {}, tenant {}", server.client.config().endpoint, hello.node, hello.tenant);
    let mut checks = vec![Check::new(NAME, Severity::Ok, found, ""), judge_version("server", &hello.server)];
    checks.extend(crate::one_cluster::check(&server).await);
    match Client::connect(server.client.config().clone()).await {
        Ok(engine) => {
            if let Some(route) = engine.route() {
                checks.push(judge_route(&route));
                checks.extend(plain_blocks::check_client(&server, route.transport));
            }
        }
        Err(e) => {
            let advice = "engines on this host run without the external cache";
            checks.push(Check::new("transport", Severity::Bad, e.to_string(), advice));
        }
    }
    match server.client.admin().status(&server.call).await {
        Ok(status) => {
            checks.extend(BlockEncryption::of(&server, &status).await.iter().flat_map(BlockEncryption::checks));
            let warning = |w| Check::new("server", Severity::Warn, w, "see the log of the server");
            // The tests of the cards replace these warnings.
            checks.extend(status.warnings.into_iter().filter(|w| !w.starts_with("rdma: ")).map(warning));
            if let Some(transports) = &status.transports {
                checks.extend(rdma::check(&server, transports).await);
            }
            (checks, Some(PathBuf::from(status.data_dir)).filter(|d| d.is_dir()))
        }
        Err(e) => {
            let advice = "use a token with the admin right to see the status";
            checks.push(Check::new("status", Severity::Warn, e.to_string(), advice));
            (checks, None)
        }
    }
}

/// Reports the transport that an engine on this host gets as this user, and how it could get a faster one.
fn judge_route(route: &Route) -> Check {
    let can = match (route.transport, route.mapped, route.regions) {
        (Transport::Socket, true, _) => "shared memory: clients read blocks in place, or the server copies them once",
        (Transport::Socket, false, true) => "shared memory: the server copies blocks once",
        (Transport::Socket, false, false) => "Unix socket: blocks are copied twice",
        (Transport::Port, ..) => "TCP: blocks are copied twice",
    };
    let advice = match (route.transport, route.mapped) {
        (Transport::Socket, false) => {
            "to allow this user to read blocks in place, add its uid to auth.unix_uids and auth.map_uids"
        }
        _ => &route.why,
    };
    let advice = Some(advice.to_owned()).filter(|advice| !advice.is_empty());
    Check { advice, ..Check::new("transport", Severity::Ok, format!("{can} ({})", route.to), "") }
}

/// Checks the `kvkeepd` in the folder of this program.
async fn program() -> Option<Check> {
    const NAME: &str = "kvkeepd program";
    let program = kvkeepd::find(None).ok()?;
    let found = match tokio::process::Command::new(&program).arg("--version").output().await {
        Ok(output) if output.status.success() => {
            return Some(judge_version(NAME, String::from_utf8_lossy(&output.stdout).trim()));
        }
        Ok(output) => format!("it fails with {}", output.status),
        Err(e) => format!("cannot run it: {e}"),
    };
    Some(Check::new(NAME, Severity::Bad, found, "build or install it again"))
}

/// Compares a version with that of this program. `name` has the form `kvkeepd 0.1.0` or `kvkeepd/0.1.0`.
fn judge_version(what: &'static str, name: &str) -> Check {
    let version = name.rsplit(['/', ' ']).find(|w| w.starts_with(|c: char| c.is_ascii_digit()));
    let level = if version == Some(OWN_VERSION) { Severity::Ok } else { Severity::Warn };
    let advice = "use the same version for both; different versions work together if the major version is the same";
    Check::new(what, level, format!("{name}, and {} is {OWN_VERSION}", own_name()), advice)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_is_the_last_word_that_begins_with_a_digit() {
        assert_eq!(judge_version("server", &format!("kvkeepd/{OWN_VERSION}")).level, Severity::Ok);
        assert_eq!(judge_version("server", &format!("kvkeepd {OWN_VERSION}")).level, Severity::Ok);
        assert_eq!(judge_version("server", "kvkeepd/99.0.0").level, Severity::Warn);
        assert_eq!(judge_version("server", "").level, Severity::Warn);
    }
}
