//! `top`: the live state in the terminal, and as plain text in a pipe.

use std::io::{self, IsTerminal as _};
use std::time::{Duration, UNIX_EPOCH};

use indicatif::{BinaryBytes, HumanCount};
use serde_json::Value;

use super::dashboard::{Dashboard, list};
use super::terminal::{FullScreen, TerminalEvent};
use super::{LiveState, StateReader};
use crate::cluster::usage::UsageColumns;
use crate::failure::Outcome;
use crate::output::{aligned, cell, millis, rows, table};
use crate::server::Server;
use crate::status::activity;

/// Width of the text if standard output is no terminal.
const PIPE_COLUMNS: usize = 120;
/// Columns between two tables that are side by side.
const GAP: usize = 4;

/// `top`
pub async fn run(server: &Server, interval: Duration) -> Outcome {
    let mut reader = StateReader::start(server, interval).await?;
    if !server.out.json
        && io::stdout().is_terminal()
        && let Some(mut screen) = FullScreen::enter()?
    {
        let mut states = reader.in_background();
        let mut dashboard = Dashboard::default();
        loop {
            let state = states.borrow_and_update().clone();
            screen.draw(|frame| dashboard.draw(&state, frame))?;
            tokio::select! {
                _ = states.changed() => {}
                event = screen.event() => match event {
                    TerminalEvent::Quit => return Ok(()),
                    TerminalEvent::Key(key) => dashboard.press(key),
                    TerminalEvent::Resize => {}
                },
            }
        }
    }
    // A pipe that is behind delays the next reading, so it misses no state and no traffic.
    loop {
        server.out.print_as("top", reader.state.to_json(), |_| text(&reader.state, PIPE_COLUMNS))?;
        server.out.line("")?;
        reader.advance().await;
    }
}

fn text(state: &LiveState, columns: usize) -> String {
    let shown = &state.shown;
    let tiers = table(&["tier", "state", "used_bytes", "capacity_bytes", "used_percent"], list(&shown["tiers"]));
    let nodes = match list(&shown["nodes"]) {
        [] => String::new(),
        nodes => UsageColumns::PerSecond.table(nodes.iter(), &shown["cluster"]),
    };
    let sections = [
        title(shown),
        problems(state),
        beside(&traffic(shown), &tiers, columns),
        beside(&outcomes(shown), &sessions(shown), columns),
        models(shown),
        quotas(shown),
        nodes,
    ];
    sections.into_iter().filter(|section| !section.is_empty()).collect::<Vec<_>>().join("\n")
}

fn title(shown: &Value) -> String {
    let [node, endpoint, uptime] = ["node", "endpoint", "uptime_ms"].map(|name| cell(name, &shown[name]));
    let state = activity(&shown["state"]);
    let time = UNIX_EPOCH + Duration::from_millis(shown["unix_ms"].as_u64().unwrap_or_default());
    format!("{node} at {endpoint}: {state} for {uptime}  ({})\n", humantime::format_rfc3339_seconds(time))
}

/// Says what is wrong, and what to do.
fn problems(state: &LiveState) -> String {
    if let Some(failure) = &state.failure {
        return rows(vec![
            vec!["NO CONNECTION".to_owned(), failure.clone()],
            vec![String::new(), "the numbers below are older: see the time above".to_owned()],
        ]);
    }
    let problem = |problem: &Value| {
        let line = |name: &str, field: &str| problem[field].as_str().map(|text| vec![name.to_owned(), text.to_owned()]);
        [line("PROBLEM", "problem"), line("next step", "next_step")].into_iter().flatten()
    };
    let mut lines: Vec<_> = list(&state.shown["problems"]).iter().flat_map(problem).collect();
    if let Some(next_step) = state.shown["next_step"].as_str() {
        lines.push(vec!["next step".to_owned(), next_step.to_owned()]);
    }
    match lines.is_empty() {
        true => "no problems\n".to_owned(),
        false => rows(lines),
    }
}

/// Shows how much the cache helps: now, and since the start of the server.
fn traffic(shown: &Value) -> String {
    let line = |name: &str, field: &str, format: fn(&Value) -> String| {
        let [now, total] = ["rates", "totals"].map(|of| format(&shown[of][field]));
        vec![name.to_owned(), now, total]
    };
    let lines = [
        vec![String::new(), "PER SECOND".to_owned(), "TOTAL".to_owned()],
        line("looked-up tokens", "lookup_tokens", count),
        line("found tokens", "found_tokens", count),
        line("hit rate", "hit_percent", |value| {
            value.as_f64().map_or("-".to_owned(), |percent| format!("{percent} %"))
        }),
        line("time saved", "saved_ms", time),
        line("loaded by clients", "loaded_bytes", bytes),
        line("stored by clients", "stored_bytes", bytes),
        line("read from NVMe", "nvme_read_bytes", bytes),
        line("written to NVMe", "nvme_written_bytes", bytes),
    ];
    aligned(lines, &[1, 2])
}

/// Shows where the tokens of lookups were found, and why others were not.
fn outcomes(shown: &Value) -> String {
    let line = |kind: &str, outcome: &Value| {
        let name = outcome["name"].as_str().unwrap_or_default().replace('_', " ");
        vec![format!("{kind}{name}"), count(&outcome["tokens_per_s"]), count(&outcome["tokens"])]
    };
    let found = list(&shown["found"]).iter().map(|found| line("found in ", found));
    let missed = list(&shown["missed"]).iter().map(|missed| line("missed: ", missed));
    numbers(&["LOOKUPS", "TOKENS/S", "TOTAL"], found.chain(missed))
}

fn sessions(shown: &Value) -> String {
    let line = |session: &Value| {
        vec![cell("session", &session["session"]), count(&session["tokens_per_s"]), count(&session["tokens"])]
    };
    numbers(&["SESSION", "LOADED TOKENS/S", "TOTAL"], list(&shown["sessions"]).iter().map(line))
}

fn models(shown: &Value) -> String {
    let line = |model: &Value| {
        let name = [&model["tenant"], &model["model"]].map(|name| cell("", name)).join("/");
        let [per_s, total] = ["lookup_tokens_per_s", "lookup_tokens"].map(|name| count(&model[name]));
        vec![name, per_s, total, count(&model["found_tokens"]), time(&model["saved_ms"])]
    };
    let head = ["TENANT AND MODEL", "LOOKED-UP TOKENS/S", "TOTAL", "FOUND", "TIME SAVED"];
    numbers(&head, list(&shown["models"]).iter().map(line))
}

fn quotas(shown: &Value) -> String {
    let line = |tenant: &Value| {
        let fields = ["name", "dram_bytes", "dram_quota_bytes", "nvme_bytes", "nvme_quota_bytes"];
        fields.map(|name| cell(name, &tenant[name])).to_vec()
    };
    numbers(&["TENANT", "DRAM", "QUOTA", "NVME", "QUOTA"], list(&shown["tenants"]).iter().map(line))
}

/// Formats a table with a name and numbers in each line. Without lines, it is empty.
fn numbers(head: &[&str], lines: impl Iterator<Item = Vec<String>>) -> String {
    let mut lines = lines.peekable();
    if lines.peek().is_none() {
        return String::new();
    }
    let head = head.iter().map(|title| (*title).to_owned()).collect();
    aligned(std::iter::once(head).chain(lines), &(1..5).collect::<Vec<_>>())
}

fn count(value: &Value) -> String {
    value.as_u64().map_or("-".to_owned(), |n| HumanCount(n).to_string())
}

fn bytes(value: &Value) -> String {
    value.as_u64().map_or("-".to_owned(), |n| BinaryBytes(n).to_string())
}

fn time(value: &Value) -> String {
    let Some(ms) = value.as_i64() else { return "-".to_owned() };
    format!("{}{}", if ms < 0 { "-" } else { "" }, millis(ms.unsigned_abs()))
}

/// Puts two tables side by side if they fit, else one below the other.
fn beside(left: &str, right: &str, columns: usize) -> String {
    let width = |text: &str| text.lines().map(|line| line.chars().count()).max().unwrap_or_default();
    let left_width = width(left);
    if left.is_empty() || right.is_empty() {
        return format!("{left}{right}");
    }
    if left_width + GAP + width(right) > columns {
        return format!("{left}\n{right}");
    }
    let (mut left, mut right) = (left.lines(), right.lines());
    let mut text = String::new();
    loop {
        let (left, right) = (left.next(), right.next());
        if left.is_none() && right.is_none() {
            return text;
        }
        let line = format!("{:left_width$}{:GAP$}{}", left.unwrap_or_default(), "", right.unwrap_or_default());
        text += &format!("{}\n", line.trim_end());
    }
}
