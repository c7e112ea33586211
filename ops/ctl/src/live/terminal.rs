//! The terminal while `top` fills it. Dropping [`FullScreen`] restores it, and so does a panic.

use std::io;
use std::mem::ManuallyDrop;

use futures_util::future::select_all;
use ratatui::crossterm::event::{self, Event, KeyCode, KeyModifiers};
use ratatui::crossterm::terminal;
use ratatui::{DefaultTerminal, Frame};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;

/// Something that the user did.
#[derive(Debug, PartialEq, Eq)]
pub enum TerminalEvent {
    Quit,
    Key(KeyCode),
    Resize,
}

/// A terminal that shows only this program.
pub struct FullScreen {
    /// Its own `drop` would panic if the terminal has been closed.
    terminal: ManuallyDrop<DefaultTerminal>,
    events: mpsc::Receiver<Event>,
    /// Signals that end the program.
    stop: Vec<Signal>,
}

impl FullScreen {
    /// Returns `None` if the terminal has no keyboard or does not report its size.
    pub fn enter() -> io::Result<Option<Self>> {
        let stop = [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup(), SignalKind::quit()];
        if !terminal::size().is_ok_and(|(columns, lines)| columns > 0 && lines > 0) {
            return Ok(None);
        }
        // The handlers stay for ever, and would keep these signals from ending a program that prints plain text.
        if terminal::enable_raw_mode().and_then(|()| terminal::disable_raw_mode()).is_err() {
            return Ok(None);
        }
        let stop = stop.into_iter().map(signal).collect::<io::Result<_>>()?;
        let terminal = ratatui::try_init().inspect_err(|_| drop(ratatui::try_restore()))?;
        let (sender, events) = mpsc::channel(1);
        // This thread waits for a key until the process ends.
        std::thread::spawn(move || while event::read().is_ok_and(|event| sender.blocking_send(event).is_ok()) {});
        Ok(Some(Self { terminal: ManuallyDrop::new(terminal), events, stop }))
    }

    pub fn draw(&mut self, draw: impl FnOnce(&mut Frame<'_>)) -> io::Result<()> {
        self.terminal.draw(draw).map(drop)
    }

    /// Waits for the user.
    pub async fn event(&mut self) -> TerminalEvent {
        let stop = select_all(self.stop.iter_mut().map(|signal| Box::pin(signal.recv())));
        let event = tokio::select! {
            _ = stop => None,
            event = self.events.recv() => event,
        };
        match event {
            None => TerminalEvent::Quit,
            Some(Event::Key(key)) => match (key.code, key.modifiers) {
                (KeyCode::Char('q' | 'Q') | KeyCode::Esc, _) | (KeyCode::Char('c'), KeyModifiers::CONTROL) => {
                    TerminalEvent::Quit
                }
                (code, _) => TerminalEvent::Key(code),
            },
            Some(_) => TerminalEvent::Resize,
        }
    }
}

impl Drop for FullScreen {
    fn drop(&mut self) {
        // If these fail, there is no terminal any more.
        let _ = self.terminal.show_cursor();
        let _ = ratatui::try_restore();
    }
}
