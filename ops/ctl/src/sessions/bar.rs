//! A progress bar.

use indicatif::{BinaryBytes, ProgressBar, ProgressDrawTarget, ProgressStyle};

use crate::output::Output;

/// A progress bar on standard error. It is hidden with `--json` and without a terminal, and disappears when it is dropped.
pub struct Bar(ProgressBar);

impl Bar {
    pub fn new(out: Output) -> Self {
        let target = if out.json { ProgressDrawTarget::hidden() } else { ProgressDrawTarget::stderr() };
        let style = ProgressStyle::with_template("{prefix} [{bar:30}] {pos}/{len} blocks, {msg}");
        let style = style.unwrap_or_else(|_| ProgressStyle::default_bar()).progress_chars("=> ");
        Self(ProgressBar::with_draw_target(None, target).with_style(style))
    }

    pub fn hidden() -> Self {
        Self(ProgressBar::hidden())
    }

    /// Shows the progress: `blocks` of `total` are done, with this number of bytes.
    pub fn at(&self, what: &'static str, blocks: u64, total: u64, bytes: u64) {
        self.0.set_prefix(what);
        self.0.set_length(total);
        self.0.set_position(blocks);
        self.0.set_message(BinaryBytes(bytes).to_string());
    }
}
