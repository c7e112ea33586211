//! Signals: SIGTERM and SIGINT stop the server, SIGHUP reads changed files.

use std::io::IsTerminal as _;
use std::sync::Arc;

use anyhow::Context as _;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// Handles the signals from now on. `hangup` is notified at SIGHUP.
pub fn handle_signals(stop: CancellationToken, hangup: Arc<Notify>) -> anyhow::Result<()> {
    let mut term = signal(SignalKind::terminate()).context("SIGTERM")?;
    let mut int = signal(SignalKind::interrupt()).context("SIGINT")?;
    let mut hup = signal(SignalKind::hangup()).context("SIGHUP")?;
    let had_terminal = std::io::stderr().is_terminal();
    crate::tasks::spawn(async move {
        loop {
            tokio::select! {
                _ = term.recv() => break,
                _ = int.recv() => break,
                // The kernel also sends SIGHUP when the terminal of the server is closed. Then nobody can read its log any
                // more.
                _ = hup.recv() => match had_terminal && !std::io::stderr().is_terminal() {
                    true => break,
                    false => hangup.notify_one(),
                },
            }
        }
        stop.cancel();
    });
    Ok(())
}
