//! Tests of `kvkeepctl top` with a real server, in a terminal and in a pipe.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};
use std::time::Duration;

use kvkeep_client::{Call, LookupQuery};
use kvkeep_core::Durability;
use kvkeep_tests::node::{Node, Options, address_to_keep, binary};
use kvkeep_tests::{blocks, layouts, payload};
use kvkeep_waiting::eventually;
use rustix::io::ioctl_fionread;
use rustix::process::{Pid, Signal, kill_process, setsid};
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use rustix::termios::{LocalModes, Winsize, tcgetattr, tcsetwinsize};
use serde_json::Value;

const BLOCK_BYTES: usize = 4096;

fn top(node: &Node) -> Command {
    let mut command = Command::new(binary("kvkeepctl"));
    for name in ["KVKEEP_ENDPOINT", "KVKEEP_TOKEN", "KVKEEP_CA"] {
        command.env_remove(name);
    }
    command.args(["--endpoint", &node.endpoint(), "top", "--interval-ms", "100"]);
    command
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pipe_gets_totals_and_rates_and_sees_a_restart_of_the_server() {
    let mut node = Node::start(Options { listen: address_to_keep(), ..Options::default() });
    let mut process = top(&node).arg("--json").stdout(Stdio::piped()).spawn().expect("the program starts");
    let lines = BufReader::new(process.stdout.take().expect("stdout is a pipe")).lines();
    let mut states = lines.map(|line| serde_json::from_str::<Value>(&line.expect("a line")).expect("one JSON object"));
    assert_eq!(states.next().expect("a state")["totals"]["lookup_tokens"], 0);

    let client = node.client().await;
    let namespace = blocks::namespace(&client, &layouts::plain(BLOCK_BYTES as u64)).await;
    let keys = payload::prefix(1, 4);
    blocks::store(&namespace, &keys[..3], BLOCK_BYTES, Durability::Cached).await;
    namespace.lookup(&LookupQuery { keys, ..LookupQuery::default() }, &Call::default()).await.expect("a lookup");
    // A reading can fall between the counting of the found tokens and that of the missed ones.
    let state = states.find(|state| state["totals"]["found_tokens"] == 48).expect("the lookup is shown");
    assert!(state["rates"]["found_tokens"].as_u64() > Some(0), "{state}");

    let is_later = |state: &Value| state["totals"]["lookup_tokens"] == 64 && state["rates"]["lookup_tokens"] == 0;
    let later = states.find(is_later).expect("an interval without lookups");
    assert_eq!((&later["totals"]["found_tokens"], &later["totals"]["hit_percent"]), (&48.into(), &75.0.into()));
    assert_eq!(later["history"]["hit_percent"], 75.0);

    node.kill();
    states.find(|state| state["failure"].is_string()).expect("the stop is shown");
    node.restart();
    let state = states.find(|state| state["failure"].is_null()).expect("the restart is shown");
    assert_eq!((&state["totals"]["lookup_tokens"], &state["rates"]["lookup_tokens"]), (&0.into(), &Value::Null));
    process.kill().expect("the program runs");
    process.wait().expect("a child can be waited for");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pipe_that_is_behind_misses_no_state() {
    let several_intervals = || tokio::time::sleep(Duration::from_millis(700));
    let mut node = Node::start(Options { listen: address_to_keep(), ..Options::default() });
    let namespace = blocks::namespace(&node.client().await, &layouts::plain(BLOCK_BYTES as u64)).await;
    namespace.lookup(&LookupQuery::of(payload::prefix(1, 4)), &Call::default()).await.expect("a lookup");
    let mut process = top(&node).arg("--json").stdout(Stdio::piped()).spawn().expect("the program starts");
    let pipe = process.stdout.take().expect("stdout is a pipe");
    eventually("the pipe is full", async || {
        let before = ioctl_fionread(&pipe).expect("a pipe has a length");
        several_intervals().await;
        before > 0 && ioctl_fionread(&pipe) == Ok(before)
    })
    .await;
    node.kill();
    node.restart();
    // Nothing may happen in this time, so there is no condition to wait for.
    several_intervals().await;

    let lines = BufReader::new(pipe).lines();
    let mut states = lines.map(|line| serde_json::from_str::<Value>(&line.expect("a line")).expect("one JSON object"));
    let first = states.find(|state| state["totals"]["lookup_tokens"] == 0).expect("the restart is shown");
    process.kill().expect("the program runs");
    process.wait().expect("a child can be waited for");
    assert_eq!(first["rates"]["lookup_tokens"], Value::Null, "only the first state of the new server has no rates");
}

/// Runs `top` in a terminal until `end` ends it.
fn in_a_terminal(node: &Node, end: impl FnOnce(&mut File, Pid)) {
    let terminal = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).expect("a terminal");
    grantpt(&terminal).expect("a terminal can be used");
    unlockpt(&terminal).expect("a terminal can be used");
    let name = ptsname(&terminal, Vec::new()).expect("the name of the terminal");
    let inside =
        File::options().read(true).write(true).open(name.to_str().expect("a path")).expect("the terminal opens");
    tcsetwinsize(&inside, Winsize { ws_row: 12, ws_col: 60, ws_xpixel: 0, ws_ypixel: 0 }).expect("a size");
    let before = tcgetattr(&inside).expect("modes");
    let end_of = || OwnedFd::from(inside.try_clone().expect("a copy"));
    let mut command = top(node);
    // SAFETY: `setsid` is one system call. Without it, the program would take its size from the terminal of this test.
    unsafe { command.pre_exec(|| Ok(setsid().map(drop)?)) };
    let mut process = command.stdin(end_of()).stdout(end_of()).spawn().expect("the program starts");

    let mut outside = File::from(terminal);
    let (mut output, mut buffer) = (Vec::new(), [0; 4096]);
    let mut read_until = |outside: &mut File, text: &str| {
        while !String::from_utf8_lossy(&output).contains(text) {
            let read = outside.read(&mut buffer).expect("output");
            output.extend_from_slice(&buffer[..read]);
        }
        String::from_utf8_lossy(&output).into_owned()
    };
    assert!(!read_until(&mut outside, "quit").contains("Stored"));
    // The key End.
    outside.write_all(b"\x1b[F").expect("a key can be pressed");
    read_until(&mut outside, "Stored");
    assert!(!tcgetattr(&inside).expect("modes").local_modes.contains(LocalModes::ECHO));
    end(&mut outside, Pid::from_child(&process));
    assert!(process.wait().expect("a child can be waited for").success());

    let after = tcgetattr(&inside).expect("modes");
    assert_eq!((after.local_modes, after.input_modes), (before.local_modes, before.input_modes));
    read_until(&mut outside, "\x1b[?25h\x1b[?1049l");
}

#[test]
fn a_terminal_scrolls_and_is_clean_after_every_key_and_signal_that_ends_the_program() {
    let node = Node::start(Options::default());
    for key in [b"q", b"\x03"] {
        in_a_terminal(&node, |terminal, _| terminal.write_all(key).expect("a key can be pressed"));
    }
    for signal in [Signal::INT, Signal::TERM, Signal::HUP, Signal::QUIT] {
        in_a_terminal(&node, |_, process| kill_process(process, signal).expect("a signal can be sent"));
    }
}

#[test]
fn a_pipe_gets_plain_text() {
    let node = Node::start(Options::default());
    let mut process = top(&node).stdout(Stdio::piped()).spawn().expect("the program starts");
    let lines = BufReader::new(process.stdout.take().expect("stdout is a pipe")).lines().map_while(Result::ok);
    let text = lines.take(20).collect::<Vec<_>>().join("\n");
    assert!(text.contains("PER SECOND  TOTAL") && !text.contains('\x1b'), "{text}");
    assert!(process.wait().expect("a child can be waited for").success());
}
