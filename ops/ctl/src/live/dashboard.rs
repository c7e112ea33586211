//! What `top` shows in a terminal: a title, a page that scrolls, and a line with the keys.

use std::time::{Duration, UNIX_EPOCH};

use indicatif::HumanCount;
use kvkeep_charts::Quantity;
use ratatui::Frame;
use ratatui::crossterm::event::KeyCode;
use ratatui::layout::{Constraint, Layout};
use ratatui::style::{Color, Style, Stylize as _};
use ratatui::text::Line;
use serde_json::Value;

use super::pane::{Pane, cut};
use super::{LiveState, nodes};
use crate::output::{cell, millis};
use crate::status::activity;

/// Least width of a terminal for two columns, and the space between them.
const TWO_COLUMNS: u16 = 100;
const GAP: u16 = 4;
/// Least height of a terminal for high bars in the history.
const HIGH: u16 = 36;

const PLAIN: Style = Style::new();
const FAINT: Style = Style::new().dim();
const STRONG: Style = Style::new().bold();
const BAD: Style = Style::new().red().bold();

/// The part of the page that the user has scrolled to.
#[derive(Default)]
pub struct Dashboard {
    first_line: u16,
    visible_lines: u16,
}

impl Dashboard {
    pub fn press(&mut self, key: KeyCode) {
        self.first_line = match key {
            KeyCode::Up | KeyCode::Char('k') => self.first_line.saturating_sub(1),
            KeyCode::Down | KeyCode::Char('j') => self.first_line.saturating_add(1),
            KeyCode::PageUp | KeyCode::Char('b') => self.first_line.saturating_sub(self.visible_lines),
            KeyCode::PageDown | KeyCode::Char(' ') => self.first_line.saturating_add(self.visible_lines),
            KeyCode::Home | KeyCode::Char('g') => 0,
            KeyCode::End | KeyCode::Char('G') => u16::MAX,
            _ => self.first_line,
        };
    }

    pub fn draw(&mut self, state: &LiveState, frame: &mut Frame<'_>) {
        let heights = [Constraint::Length(1), Constraint::Fill(1), Constraint::Length(1)];
        let [top, body, bottom] = Layout::vertical(heights).areas(frame.area());
        let page = page(state, body.width, if body.height >= HIGH { 3 } else { 1 });
        let hidden = page.height().saturating_sub(body.height);
        self.first_line = self.first_line.min(hidden);
        self.visible_lines = body.height;
        page.show(self.first_line, body, frame.buffer_mut());

        let serving = activity(&state.shown["state"]);
        let [node, endpoint] = ["node", "endpoint"].map(|name| cell(name, &state.shown[name]));
        let (title, style) = match state.failure {
            Some(_) => (format!("NO CONNECTION to {node} at {endpoint}"), BAD),
            None => (format!("{node}: {serving} for {} at {endpoint}", seconds(&state.shown["uptime_ms"])), PLAIN),
        };
        frame.render_widget(Line::styled(cut(&title, top.width.into()), style).reversed(), top);
        let keys = if bottom.width < 72 { "q quit  ↑↓ scroll" } else { "q quit  ↑↓ PgUp PgDn Home End scroll" };
        let more = match (self.first_line, hidden - self.first_line) {
            (0, 0) => String::new(),
            (0, below) => format!("↓ {below} more lines"),
            (above, 0) => format!("↑ {above} more lines"),
            (above, below) => format!("↑ {above} ↓ {below} more lines"),
        };
        frame.render_widget(Line::from(keys).reversed(), bottom);
        frame.render_widget(Line::from(more).right_aligned(), bottom);
    }
}

fn page(state: &LiveState, width: u16, bar_lines: u16) -> Pane {
    let shown = &state.shown;
    let mut page = Pane::new(width);
    problems(&mut page, state);
    nodes::summary(&mut page, shown);
    let overview = |pane: &mut Pane| {
        benefit(pane, shown);
        tiers(pane, shown);
        history(pane, state, bar_lines);
    };
    let details = |pane: &mut Pane| {
        latencies(pane, &shown["history"]);
        tables(pane, shown);
        stored_sessions(pane, &state.stored_sessions);
    };
    if width < TWO_COLUMNS {
        overview(&mut page);
        details(&mut page);
    } else {
        let [mut left, mut right] = [(); 2].map(|()| Pane::new((width - GAP) / 2));
        overview(&mut left);
        details(&mut right);
        page.columns(&left, &right);
    }
    nodes::details(&mut page, shown);
    page
}

fn problems(pane: &mut Pane, state: &LiveState) {
    let problems = list(&state.shown["problems"]);
    if let Some(failure) = &state.failure {
        let since = UNIX_EPOCH + Duration::from_millis(state.shown["unix_ms"].as_u64().unwrap_or_default());
        pane.text(&format!("These numbers are from {}: {failure}", humantime::format_rfc3339_seconds(since)), BAD);
    } else if problems.is_empty() {
        pane.text("No problems", PLAIN.green());
    }
    for problem in problems {
        pane.text(&format!("Problem: {}", text(&problem["problem"])), BAD);
        next_step(pane, problem);
    }
}

fn next_step(pane: &mut Pane, of: &Value) {
    if let Some(next) = of["next_step"].as_str() {
        pane.text(&format!("Next step: {next}"), PLAIN);
    }
}

fn benefit(pane: &mut Pane, shown: &Value) {
    let totals = &shown["totals"];
    let history = &shown["history"];
    pane.heading("Does it help?");
    let loaded = HumanCount(totals["loaded_tokens"].as_u64().unwrap_or_default());
    pane.text(&format!("{loaded} tokens did not have to be computed"), STRONG);
    pane.text(&format!("Time saved: {}", text(&shown["time_saved"])), PLAIN);
    if let Some(total) = totals["hit_percent"].as_f64() {
        pane.gauge("hit rate", total, &format!("{total} % since the start"), Color::Green);
        let span = seconds(&history["span_ms"]);
        match history["hit_percent"].as_f64() {
            Some(recent) => pane.gauge("", recent, &format!("{recent} % in the last {span}"), Color::Green),
            None => pane.gauge("", 0.0, &format!("no lookup for {span}"), Color::Green),
        }
    }
    next_step(pane, shown);
}

fn tiers(pane: &mut Pane, shown: &Value) {
    pane.heading("Is it full?");
    for tier in list(&shown["tiers"]).iter().filter(|tier| tier["state"] != "off") {
        let percent = tier["used_percent"].as_f64().unwrap_or_default();
        let label = format!("{percent} %: {} of {}", bytes(&tier["used_bytes"]), bytes(&tier["capacity_bytes"]));
        let color = if tier["state"] == "read_only" { Color::Red } else { Color::Cyan };
        pane.gauge(&format!("{} {}", text(&tier["tier"]), text(&tier["gpu"])), percent, &label, color);
    }
}

fn history(pane: &mut Pane, state: &LiveState, bar_lines: u16) {
    let visible: Vec<_> = state.timeline.iter().rev().take(pane.width().into()).collect();
    let span = visible.first().zip(visible.last()).map(|(new, old)| new.unix_ms.saturating_sub(old.unix_ms));
    pane.heading(&format!("The last {}", seconds(&span.into())));
    for (name, field, quantity, color) in [
        ("tokens looked up", "lookup_tokens", Quantity::PerSecond, Color::Blue),
        ("tokens found", "found_tokens", Quantity::PerSecond, Color::Green),
        ("loaded", "loaded_bytes", Quantity::BytesPerSecond, Color::Green),
        ("stored", "stored_bytes", Quantity::BytesPerSecond, Color::Blue),
        ("read from NVMe", "nvme_read_bytes", Quantity::BytesPerSecond, Color::Cyan),
        ("written to NVMe", "nvme_written_bytes", Quantity::BytesPerSecond, Color::Cyan),
    ] {
        if field.starts_with("nvme") && state.shown["totals"][field] == 0 {
            continue;
        }
        let values: Vec<_> = visible.iter().map(|interval| interval.rates[field].as_u64()).collect();
        let [now, peak] = [values.first(), values.iter().max()].map(|n| show(quantity, &n.copied().flatten().into()));
        pane.bars(&format!("{name}: {now}, peak {peak}"), &values, bar_lines, color);
    }
}

fn latencies(pane: &mut Pane, history: &Value) {
    let row = |kind: &Value| {
        let percentile = |name: &str| {
            let time = Quantity::Seconds.show(kind[name].as_f64().unwrap_or(f64::NAN) / 1e6);
            if kind[name] == kind["last_bound_us"] { format!("≥ {time}") } else { time }
        };
        vec![cell("", &kind["title"]), count(&kind["requests"]), percentile("p50_us"), percentile("p99_us")]
    };
    let span = match history["latencies_since_start"] == true {
        true => "since the start".to_owned(),
        false => format!("last {}", seconds(&history["span_ms"])),
    };
    section(pane, "Is it fast?", &[&span, "requests", "p50", "p99"], list(&history["latencies"]).iter().map(row));
}

fn tables(pane: &mut Pane, shown: &Value) {
    let results = [("found", "found in "), ("missed", "missed: ")].into_iter().flat_map(|(field, words)| {
        list(&shown[field]).iter().map(move |result| {
            let name = format!("{words}{}", text(&result["name"]).replace('_', " "));
            vec![name, count(&result["tokens_per_s"]), count(&result["tokens"])]
        })
    });
    section(pane, "Results of lookups", &["result", "tokens/s", "tokens"], results);

    let models = list(&shown["models"]).iter().map(|model| {
        let found = model["hit_percent"].as_f64().map_or("-".to_owned(), |percent| format!("{percent} %"));
        let saved = model["saved_ms"].as_u64().map_or("unknown".to_owned(), millis);
        vec![
            format!("{}/{}", text(&model["tenant"]), text(&model["model"])),
            count(&model["lookup_tokens"]),
            found,
            saved,
        ]
    });
    section(pane, "Tenants and models", &["model", "tokens", "found", "time saved"], models);

    let quotas = list(&shown["tenants"]).iter().map(|tenant| {
        let used = |tier: &str| match (&tenant[format!("{tier}_bytes")], &tenant[format!("{tier}_quota_bytes")]) {
            (used, Value::Null) => bytes(used),
            (used, quota) => format!("{} of {}", bytes(used), bytes(quota)),
        };
        vec![cell("", &tenant["name"]), used("dram"), used("nvme")]
    });
    section(pane, "Quotas", &["tenant", "DRAM", "NVMe"], quotas);

    let sessions = list(&shown["sessions"])
        .iter()
        .map(|session| vec![cell("", &session["session"]), count(&session["tokens_per_s"]), count(&session["tokens"])]);
    section(pane, "Sessions that load most", &["session", "tokens/s", "tokens"], sessions);
}

fn stored_sessions(pane: &mut Pane, stored: &Value) {
    let sessions = list(&stored["sessions"]);
    let has_one_namespace = sessions.iter().all(|session| session["namespace"] == sessions[0]["namespace"]);
    let row = |session: &Value| {
        let [id, namespace, durability] =
            ["session_id", "namespace", "durability"].map(|name| cell("", &session[name]));
        let name = if has_one_namespace { id } else { format!("{id} in {namespace}") };
        vec![name, durability, count(&session["blocks"]), count(&session["tokens"])]
    };
    pane.heading("Stored sessions");
    pane.text(text(&stored["note"]), FAINT);
    if !sessions.is_empty() {
        pane.table(&["session", "durability", "blocks", "tokens"], sessions.iter().map(row));
    }
}

/// Adds a table with a heading, unless it has no rows.
fn section(pane: &mut Pane, title: &str, head: &[&str], rows: impl Iterator<Item = Vec<String>>) {
    let mut rows = rows.peekable();
    if rows.peek().is_some() {
        pane.heading(title);
        pane.table(head, rows);
    }
}

pub fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn show(quantity: Quantity, value: &Value) -> String {
    quantity.show(value.as_f64().unwrap_or(f64::NAN))
}

fn count(value: &Value) -> String {
    show(Quantity::Count, value)
}

fn bytes(value: &Value) -> String {
    show(Quantity::Bytes, value)
}

/// Formats milliseconds as whole seconds.
fn seconds(ms: &Value) -> String {
    millis((ms.as_u64().unwrap_or_default() + 500) / 1000 * 1000)
}

#[cfg(test)]
mod tests {
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;
    use serde_json::json;

    use super::*;

    /// Returns the lines of a terminal after some keys.
    fn screen(columns: u16, lines: u16, keys: &[KeyCode]) -> Vec<String> {
        let shown = json!({
            "totals": { "loaded_tokens": 4800, "hit_percent": 75.0 },
            "history": { "span_ms": 60_000, "hit_percent": 50.0 },
            "tiers": [{ "tier": "dram", "used_percent": 25, "used_bytes": 1024, "capacity_bytes": 4096 }],
            "sessions": [{ "session": "\x1b[2J会话".repeat(20), "tokens_per_s": 0, "tokens": 1200 }],
        });
        let stored_sessions = json!({ "note": "the last line" });
        let state = LiveState { shown, stored_sessions, ..LiveState::default() };
        let mut terminal = Terminal::new(TestBackend::new(columns, lines)).unwrap();
        let mut dashboard = Dashboard::default();
        for key in keys.iter().chain(&[KeyCode::Null]) {
            terminal.draw(|frame| dashboard.draw(&state, frame)).unwrap();
            dashboard.press(*key);
        }
        let cells = terminal.backend().buffer().content.chunks(columns.max(1).into());
        cells.map(|line| line.iter().map(|cell| cell.symbol()).collect::<String>().trim_end().to_owned()).collect()
    }

    #[test]
    fn a_small_terminal_says_what_is_cut_off_and_scrolls_to_it() {
        let top = screen(50, 16, &[]);
        assert!(top.contains(&"4,800 tokens did not have to be computed".to_owned()), "{top:#?}");
        assert!(top.contains(&"dram     25 %: 1 KiB of 4 KiB      ███░░░░░░░░░░░░".to_owned()), "{top:#?}");
        assert!(top[15].starts_with("q quit") && top[15].ends_with(" ↓ 17 more lines"), "{top:#?}");

        let end = screen(50, 16, &[KeyCode::End, KeyCode::Down]);
        assert!(end[14] == "the last line" && end[15].ends_with(" ↑ 17 more lines"), "{end:#?}");
        assert!(end[11].starts_with("\\u{1b}[2J会") && end[11].ends_with("…         0    1.2K"), "{end:#?}");
        assert!(screen(50, 16, &[KeyCode::End, KeyCode::Up])[15].ends_with(" ↑ 16 ↓ 1 more lines"));
    }

    #[test]
    fn a_large_terminal_shows_everything_and_a_tiny_one_what_fits() {
        let large = screen(160, 50, &[KeyCode::PageDown]);
        assert_eq!((large[1].as_str(), large[49].as_str()), ("No problems", "q quit  ↑↓ PgUp PgDn Home End scroll"));
        for size in [0, 1, 2, 3, 9] {
            assert_eq!(screen(size, size, &[KeyCode::End]).len(), usize::from(size));
        }
    }

    #[test]
    fn sessions_of_several_namespaces_name_theirs() {
        for (second, expected) in [("a/llama", "bob  "), ("a/qwen", "bob in a/qwen  ")] {
            let sessions = ["a/llama", second].map(|namespace| json!({ "session_id": "bob", "namespace": namespace }));
            let state = LiveState { stored_sessions: json!({ "sessions": sessions }), ..LiveState::default() };
            let mut terminal = Terminal::new(TestBackend::new(80, 60)).unwrap();
            terminal.draw(|frame| Dashboard::default().draw(&state, frame)).unwrap();
            let shown: String = terminal.backend().buffer().content.iter().map(|cell| cell.symbol()).collect();
            assert!(shown.contains(expected), "{shown}");
        }
    }
}
