//! The progress and the result of a backup or a restore.

use std::io::Write as _;
use std::ops::AddAssign;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use indicatif::{BinaryBytes, ProgressBar, ProgressDrawTarget, ProgressStyle};
use kvkeep_core::{Durability, MissReason};
use serde_json::{Value, json};

use super::index::{BackupIndex, NamespaceEntry};
use crate::failure::{Failure, Outcome};
use crate::output::{self, Output, fields};
use crate::sessions::file::tar_file::{Block, Manifest};
use crate::units::counted;

/// Seconds between two lines of progress if there is no terminal for a bar.
const LINE_EVERY_S: u64 = 10;
/// Maximum number of sessions whose problem is shown.
const MAX_PROBLEMS: usize = 100;
/// Maximum number of sessions in the text that lack only blocks which nobody has promised to keep. A busy cache has very many.
const MAX_SHOWN_EVICTED: usize = 100;

/// Shows the progress on standard error, unless the output is JSON. A session and its branches count once.
pub struct BackupProgress {
    bar: ProgressBar,
    prints_lines: bool,
    bytes: AtomicU64,
    /// The number of the last period with a line.
    period: AtomicU64,
}

impl BackupProgress {
    pub fn start(out: Output, what: &'static str, sessions: usize) -> Self {
        let target = if out.json { ProgressDrawTarget::hidden() } else { ProgressDrawTarget::stderr() };
        let style = ProgressStyle::with_template("{prefix} [{bar:30}] {pos}/{len} sessions, {msg}, {eta} left");
        let style = style.unwrap_or_else(|_| ProgressStyle::default_bar()).progress_chars("=> ");
        let bar = ProgressBar::with_draw_target(Some(sessions as u64), target).with_style(style).with_prefix(what);
        bar.enable_steady_tick(Duration::from_secs(1));
        let prints_lines = bar.is_hidden() && !out.json;
        let progress = Self { bar, prints_lines, bytes: AtomicU64::new(0), period: AtomicU64::new(0) };
        progress.add_bytes(0);
        progress
    }

    pub fn add_session(&self) {
        self.bar.inc(1);
        self.add_bytes(0);
    }

    pub fn add_bytes(&self, more: u64) {
        let bar = &self.bar;
        let bytes = BinaryBytes(self.bytes.fetch_add(more, Relaxed) + more);
        bar.set_message(bytes.to_string());
        let period = 1 + bar.elapsed().as_secs() / LINE_EVERY_S;
        if self.prints_lines && self.period.fetch_max(period, Relaxed) < period {
            let total = bar.length().unwrap_or_default();
            let _ = writeln!(std::io::stderr(), "{}: {}/{total} sessions, {bytes}", bar.prefix(), bar.position());
        }
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub struct BackupTotals {
    pub sessions: u64,
    /// Those that an earlier attempt had written or begun.
    pub continued_sessions: u64,
    pub blocks: u64,
    pub missing_blocks: u64,
    pub bytes: u64,
    pub tokens: u64,
    pub lost_tokens: u64,
}

impl BackupTotals {
    /// Counts a session of which the first `blocks` blocks were copied.
    pub fn of(manifest: &Manifest, blocks: usize) -> Self {
        Self {
            sessions: 1,
            continued_sessions: 0,
            blocks: blocks as u64,
            missing_blocks: (manifest.blocks.len() - blocks) as u64,
            bytes: manifest.blocks[..blocks].iter().map(Block::bytes).sum(),
            tokens: manifest.tokens,
            lost_tokens: manifest.session.tokens.saturating_sub(manifest.tokens),
        }
    }

    fn without_blocks(self) -> Self {
        Self { blocks: 0, bytes: 0, missing_blocks: self.missing_blocks + self.blocks, ..self }
    }
}

impl AddAssign for BackupTotals {
    fn add_assign(&mut self, other: Self) {
        self.sessions += other.sessions;
        self.continued_sessions += other.continued_sessions;
        self.blocks += other.blocks;
        self.missing_blocks += other.missing_blocks;
        self.bytes += other.bytes;
        self.tokens += other.tokens;
        self.lost_tokens += other.lost_tokens;
    }
}

/// What was copied of one session or branch.
pub struct CopiedSession {
    id: String,
    durability: Durability,
    /// Why its first missing block is missing.
    reason: Option<String>,
    pub totals: BackupTotals,
}

impl CopiedSession {
    /// Describes a session of which the first `blocks` blocks were copied.
    pub fn of(manifest: &Manifest, blocks: usize) -> Self {
        let reason = |block: &Block| block.missing.clone().unwrap_or_else(|| MissReason::Evicted.word().to_owned());
        Self {
            id: manifest.session.id.clone(),
            durability: manifest.session.durability,
            reason: manifest.blocks.get(blocks).map(reason),
            totals: BackupTotals::of(manifest, blocks),
        }
    }
}

#[derive(Default)]
pub struct BackupReport {
    totals: BackupTotals,
    /// The sessions that lack token ids or durable blocks.
    damaged: Vec<Value>,
    /// The other sessions that lack blocks.
    evicted: Vec<Value>,
    skipped_sessions: u64,
    failed_sessions: u64,
    problems: Vec<Value>,
    first_failure: Option<Failure>,
}

impl BackupReport {
    /// Counts a session and its branches, and names those that are shorter than they were in their cluster.
    pub fn add(&mut self, tenant: &str, namespace: &NamespaceEntry, sessions: Vec<CopiedSession>) {
        let weights = MissReason::Weights.word();
        for CopiedSession { id, durability, mut reason, mut totals } in sessions {
            if namespace.tokens_only {
                totals = totals.without_blocks();
                reason = (totals.missing_blocks > 0).then(|| weights.to_owned());
            }
            self.totals += totals;
            if totals.missing_blocks + totals.lost_tokens == 0 {
                continue;
            }
            let is_damaged =
                totals.lost_tokens > 0 || durability == Durability::Durable && reason.as_deref() != Some(weights);
            let list = if is_damaged { &mut self.damaged } else { &mut self.evicted };
            list.push(fields!(totals =>
                tenant: tenant,
                namespace: namespace.name,
                session_id: id,
                durability: durability,
                blocks, missing_blocks,
                reason: reason,
                tokens, lost_tokens,
            ));
        }
    }

    /// Records a session that is left out with the user's permission.
    pub fn skip(&mut self, tenant: &str, namespace: &str, id: &str, why: &str) {
        self.skipped_sessions += 1;
        self.list(tenant, namespace, id, why);
    }

    pub fn fail(&mut self, tenant: &str, namespace: &str, id: &str, failure: Failure) {
        self.failed_sessions += 1;
        self.list(tenant, namespace, id, &failure.message);
        self.first_failure.get_or_insert(failure);
    }

    fn list(&mut self, tenant: &str, namespace: &str, id: &str, why: &str) {
        if self.problems.len() < MAX_PROBLEMS {
            self.problems.push(json!({ "tenant": tenant, "namespace": namespace, "session_id": id, "why": why }));
        }
    }

    pub fn has_failed(&self) -> bool {
        self.first_failure.is_some()
    }

    /// Prints the result, and fails with `advice` if a session did.
    pub fn print(self, out: Output, schema: &str, index: &BackupIndex, advice: &str) -> Outcome {
        let totals = self.totals;
        let shown = self.damaged.len() + self.evicted.len().min(MAX_SHOWN_EVICTED);
        let shortened: Vec<_> = self.damaged.into_iter().chain(self.evicted).collect();
        let fields = fields!(totals =>
            tenants: index.tenants.len(),
            namespaces: index.namespaces().count(),
            sessions, blocks, bytes, tokens, missing_blocks, lost_tokens, continued_sessions,
            shortened_sessions: shortened.len(),
            skipped_sessions: self.skipped_sessions,
            failed_sessions: self.failed_sessions,
            encrypted: index.encrypted,
            problems: self.problems,
            shortened: shortened,
        );
        let printed = out.print_as(schema, fields, |fields| text(fields, shown));
        let Some(first) = self.first_failure else { return printed };
        let message = format!("{} failed: {}", counted(self.failed_sessions, "session", "sessions"), first.message);
        Err(Failure { message, ..first }.advise(advice))
    }
}

/// Formats a result with the first `shown` of its shortened sessions.
fn text(result: &Value, shown: usize) -> String {
    let mut above = result.clone();
    let shortened = above.as_object_mut().and_then(|fields| fields.shift_remove("shortened")).unwrap_or_default();
    let mut text = output::text(&above);
    let Some(shortened) = shortened.as_array().filter(|sessions| !sessions.is_empty()) else { return text };
    text += "\nthese sessions are shortened, and end before their first missing block or token id:\n";
    text += output::text(&json!({ "shortened": shortened[..shown] })).trim_start();
    if shortened.len() > shown {
        let more = counted(shortened.len() - shown, "more session", "more sessions");
        text += &format!("--json also names {more}, without any loss of token ids or durable blocks");
    }
    text
}
