//! Other stores. A Python program drives each one through its own client library. It is started once, gets one line for each
//! measurement, and is killed with all its child processes. `peers/common.py` describes the lines.

use std::path::{Path as FilePath, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use serde::Deserialize;
use serde_json::Value;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::sync::Mutex;
use tokio::time::timeout;

use super::{NETWORK, Path, SAME_HOST, name};
use crate::compare::{Case, Report};
use crate::measure::{Latencies, Sample, sample};

/// The Python files, which are written into one folder.
const FILES: [(&str, &str); 4] = [
    ("common.py", include_str!("../../../peers/common.py")),
    ("peer_mooncake.py", include_str!("../../../peers/peer_mooncake.py")),
    ("peer_redis.py", include_str!("../../../peers/peer_redis.py")),
    ("peer_lmcache.py", include_str!("../../../peers/peer_lmcache.py")),
];
/// Name of each store, its program with an argument, and the group of its paths.
const PEERS: [(&str, &str, &str, u8); 4] = [
    ("Mooncake, shared-memory agent", "peer_mooncake.py", "agent", SAME_HOST),
    ("Mooncake, TCP", "peer_mooncake.py", "tcp", NETWORK),
    ("Redis", "peer_redis.py", "", NETWORK),
    ("LMCache", "peer_lmcache.py", "", NETWORK),
];
/// Time limit for a start. The program loads libraries, starts servers and fills them.
const READY_WAIT: Duration = Duration::from_secs(180);
/// Time limit for a reply after the end of the measurement.
const ANSWER_WAIT: Duration = Duration::from_secs(60);
/// Longest line of a reply, which has the latency of each call.
const MAX_ANSWER_BYTES: usize = 32 << 20;
/// Maximum number of paths of one program.
const MAX_PATHS: usize = 64;
/// Number of log lines that are shown if a program fails.
const LOG_LINES: usize = 5;

#[derive(Deserialize)]
struct Described {
    path: String,
    operation: String,
    batch: usize,
}

/// The results of one measurement.
#[derive(Deserialize)]
struct Measured {
    bytes: u64,
    seconds: f64,
    cpu_seconds: f64,
    latencies_us: Vec<f64>,
}

struct Running {
    child: Child,
    stdin: ChildStdin,
    lines: Lines<BufReader<ChildStdout>>,
    log: PathBuf,
    // Whether the last reply was received. After a timeout, a reply could belong to an earlier request.
    in_step: bool,
    // Has the Python files and the logs.
    _folder: Arc<TempDir>,
}

/// One path of a program.
pub struct Scripted {
    number: usize,
    running: Arc<Mutex<Running>>,
}

/// Returns the interpreters to try: the named ones, else that of the active virtual environment, else `python3`.
pub fn pythons(named: &[PathBuf]) -> Vec<PathBuf> {
    if !named.is_empty() {
        return named.to_vec();
    }
    match std::env::var_os("VIRTUAL_ENV").filter(|folder| !folder.is_empty()) {
        Some(folder) => vec![PathBuf::from(folder).join("bin/python")],
        None => vec!["python3".into()],
    }
}

/// Starts each store with the first interpreter that has its library. A store that does not start is skipped and reported.
pub async fn paths(pythons: &[PathBuf], report: &mut Report) -> anyhow::Result<Vec<Case<Path>>> {
    let folder = Arc::new(tempfile::tempdir().context("a folder for the peers' programs")?);
    for (name, text) in FILES {
        std::fs::write(folder.path().join(name), text).with_context(|| format!("write {name}"))?;
    }
    let mut cases = Vec::new();
    for (peer, file, argument, group) in PEERS {
        let program = folder.path().join(file).display().to_string();
        let mut reasons = Vec::new();
        for python in pythons {
            eprintln!("starting {peer} with {} ...", python.display());
            match start(python, &[&program, argument], &folder).await {
                Ok((version, paths)) => {
                    report.versions.insert(peer.to_owned(), version);
                    let case = |(name, path)| Case { group, optional: true, ..Case::new(name, Path::Scripted(path)) };
                    cases.extend(paths.into_iter().map(case));
                    reasons.clear();
                    break;
                }
                Err(why) => reasons.push(format!("{why:#}")),
            }
        }
        if !reasons.is_empty() {
            report.skipped.insert(peer.to_owned(), reasons.join("; "));
        }
    }
    Ok(cases)
}

/// Starts a program and waits until it is ready. Returns its version and its paths. A missing library is an error.
async fn start(
    python: &FilePath,
    args: &[&str],
    folder: &Arc<TempDir>,
) -> anyhow::Result<(String, Vec<(String, Scripted)>)> {
    let path = folder.path().join(format!("{}.log", rand::random::<u64>()));
    let log = std::fs::File::create(&path).with_context(|| format!("log {}", path.display()))?;
    let mut child = Command::new(python)
        .args(args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(log)
        // Its servers are in the same process group, so that `Drop` can kill all of them.
        .process_group(0)
        .kill_on_drop(true)
        .spawn()
        .with_context(|| format!("start {}", python.display()))?;
    let stdin = child.stdin.take().context("its input is piped")?;
    let lines = BufReader::new(child.stdout.take().context("its output is piped")?).lines();
    let mut running = Running { child, stdin, lines, log: path, in_step: true, _folder: Arc::clone(folder) };
    let mut hello = timeout(READY_WAIT, running.answer("missing")).await.context("it did not start")??;
    let version = hello["version"].as_str().unwrap_or_default().to_owned();
    let paths: Vec<Described> = serde_json::from_value(hello["paths"].take()).context("its paths")?;
    ensure!(paths.len() <= MAX_PATHS, "it has {} paths", paths.len());
    let running = Arc::new(Mutex::new(running));
    let path = |(number, path): (usize, Described)| {
        let scripted = Scripted { number, running: Arc::clone(&running) };
        (name(&format!("{} {}", path.path, path.operation), path.batch, 1), scripted)
    };
    Ok((version, paths.into_iter().enumerate().map(path).collect()))
}

impl Running {
    /// Reads the next line. If it has the field `failure`, this is an error.
    async fn answer(&mut self, failure: &str) -> anyhow::Result<Value> {
        let line = self.lines.next_line().await.context("its output")?;
        let line = line.with_context(|| format!("it ended; the end of its log: {}", self.last_words()))?;
        ensure!(line.len() <= MAX_ANSWER_BYTES, "its reply has {} bytes", line.len());
        let answer: Value = serde_json::from_str(&line).context("its answer")?;
        match answer[failure].as_str() {
            Some(why) => bail!("{why}; the end of its log: {}", self.last_words()),
            None => Ok(answer),
        }
    }

    fn last_words(&self) -> String {
        let text = std::fs::read(&self.log).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let lines: Vec<_> = text.lines().filter(|line| !line.trim().is_empty()).collect();
        lines[lines.len().saturating_sub(LOG_LINES)..].join(" | ")
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // The process id cannot be reused before the child was waited for. Errors mean that the group has ended already.
        if let Some(group) = self.child.id().and_then(|id| rustix::process::Pid::from_raw(id.cast_signed())) {
            let _ = rustix::process::kill_process_group(group, rustix::process::Signal::KILL);
        }
    }
}

impl Scripted {
    /// Makes one measurement.
    pub async fn measure(&self, window: Duration) -> anyhow::Result<Sample> {
        let mut running = self.running.lock().await;
        ensure!(running.in_step, "an earlier measurement had no reply");
        running.in_step = false;
        let asked = format!("measure {} {}\n", self.number, window.as_secs_f64());
        running.stdin.write_all(asked.as_bytes()).await.context("ask it")?;
        let answer = timeout(window + ANSWER_WAIT, running.answer("error")).await.context("it did not reply")?;
        running.in_step = true;
        let measured: Measured = serde_json::from_value(answer?).context("its answer")?;
        let duration = |seconds| Duration::try_from_secs_f64(seconds).context("its answer");
        let (took, mut latencies) = (duration(measured.seconds)?, Latencies::default());
        for us in measured.latencies_us {
            latencies.note(duration(us / 1e6)?);
        }
        ensure!(measured.bytes > 0 && !took.is_zero() && latencies.count() > 0, "it measured nothing");
        Ok(sample(&latencies, measured.bytes, took, measured.cpu_seconds))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HELLO: &str =
        r#"echo '{"ready":true,"version":"Sh 1","paths":[{"path":"p","operation":"get","batch":64}]}'; "#;

    async fn shell(script: &str) -> anyhow::Result<(String, Vec<(String, Scripted)>)> {
        start("/bin/sh".as_ref(), &["-c", script], &Arc::new(tempfile::tempdir()?)).await
    }

    async fn only_path(script: &str) -> Scripted {
        let (version, mut paths) = shell(&format!("{HELLO}{script}")).await.unwrap();
        let (name, path) = paths.pop().unwrap();
        assert_eq!((version.as_str(), name.as_str()), ("Sh 1", "p get x64"));
        path
    }

    #[tokio::test]
    async fn replies_become_samples_and_errors_are_reported() {
        let script = r#"read a; echo '{"bytes":2000000000,"seconds":0.5,"cpu_seconds":1,"latencies_us":[500000]}'
            read a; echo "broken" >&2; echo '{"error":"disk on fire"}'; read a"#;
        let path = only_path(script).await;
        let sample = path.measure(Duration::from_millis(1)).await.unwrap();
        assert_eq!((sample["gb_per_s"], sample["cpu_s_per_gb"], sample["calls"]), (4.0, 0.5, 1.0));
        let error = path.measure(Duration::from_millis(1)).await.unwrap_err().to_string();
        assert!(error.contains("disk on fire") && error.contains("broken"), "{error}");
    }

    #[tokio::test]
    async fn a_missing_or_ended_program_is_reported() {
        let missing = shell(r#"echo '{"missing":"no module x"}'"#).await.err().unwrap();
        assert!(missing.to_string().starts_with("no module x"), "{missing}");
        let error = shell("echo no such library >&2").await.err().unwrap();
        assert!(format!("{error:#}").contains("no such library"));
    }

    #[tokio::test]
    async fn a_dropped_program_ends_with_its_children() {
        let dir = tempfile::tempdir().unwrap();
        let number = dir.path().join("pid");
        let script =
            format!("sleep 100 & echo $! > {}; read a; echo '{{\"error\":\"asked\"}}'; read a", number.display());
        let path = only_path(&script).await;
        path.measure(Duration::ZERO).await.unwrap_err();
        let child = std::fs::read_to_string(&number).unwrap();
        drop(path);
        let state = format!("/proc/{}/stat", child.trim());
        let has_ended = async || !std::fs::read_to_string(&state).is_ok_and(|stat| !stat.contains(") Z"));
        kvkeep_waiting::eventually_within(
            kvkeep_waiting::stretched(Duration::from_secs(2)),
            "its child ends",
            has_ended,
        )
        .await;
    }

    #[tokio::test]
    async fn without_an_interpreter_every_peer_is_skipped_and_named() {
        let mut report = Report::new("peers", &()).unwrap();
        assert!(paths(&["/no/such/python".into()], &mut report).await.unwrap().is_empty());
        assert_eq!(report.skipped.len(), PEERS.len());
        assert!(report.skipped.values().all(|why| !why.is_empty()));
    }

    #[test]
    fn named_interpreters_win_and_every_peer_has_its_file() {
        assert_eq!(pythons(&["a".into(), "b".into()]), [PathBuf::from("a"), "b".into()]);
        assert_eq!(pythons(&[]).len(), 1);
        assert!(PEERS.iter().all(|(_, file, ..)| FILES.iter().any(|(name, _)| name == file)));
    }
}
