//! All data of one user, as JSON Lines. Each piece has its own transaction, so a slow reader holds no connection.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::{Value, json};

use super::files::{self, FileRow};
use super::responses::{self, ResponseRow};
use super::scope::Scope;
use super::transaction::Tx;
use super::{file_owners, users};
use crate::error::Result;
use crate::ids::Key;

/// Items in one piece.
const BATCH: i64 = 16;

pub struct Export {
    threads: Progress,
    /// The names of the remaining files, once the threads are complete.
    files: Option<std::vec::IntoIter<Key>>,
}

/// How far the export of the threads has come.
#[derive(Clone, Copy)]
struct Progress {
    user: Key,
    /// The last complete thread.
    thread: i64,
    /// The thread that was begun, and the ordinal of its next item.
    begun: Option<(i64, i64)>,
}

impl Export {
    pub fn new(user: Key) -> Self {
        Self { threads: Progress { user, thread: 0, begun: None }, files: None }
    }

    /// Returns the next lines, or `None` at the end.
    pub async fn next(&mut self, scope: &Scope) -> Result<Option<String>> {
        if self.files.is_none() {
            let progress = self.threads;
            if let Some((next, lines)) = scope.read(move |tx| progress.step(&for_piece(tx))).await? {
                self.threads = next;
                return Ok(Some(lines.iter().map(|line| line.to_string() + "\n").collect()));
            }
            self.files =
                Some(scope.read(move |tx| file_owners::files_of(tx, progress.user, i64::MAX)).await?.into_iter());
        }
        while let Some(name) = self.files.as_mut().and_then(Iterator::next) {
            match scope.read(move |tx| file_line(&for_piece(tx), name)).await {
                Err(error) if error.is_not_found() => {}
                line => return Ok(Some(line?.to_string() + "\n")),
            }
        }
        Ok(None)
    }
}

impl Progress {
    fn step(self, tx: &Tx<'_>) -> Result<Option<(Self, Vec<Value>)>> {
        let Some(thread) = users::threads(tx, self.user, Some(self.thread), true, 1)?.pop() else { return Ok(None) };
        let (first, mut lines) = match self.begun {
            Some((id, ordinal)) if id == thread.id => (ordinal, Vec::new()),
            _ => (0, vec![users::describe_thread(tx, &thread)?]),
        };
        let span = thread.span(first..first + BATCH);
        lines.extend(
            span.all(tx)?
                .iter()
                .map(|item| json!({"object": "item", "conversation_id": thread.name.to_string(), "item": item})),
        );
        for id in responses::ending_in(tx, &span)? {
            lines.push(ResponseRow::find(tx, &id, false)?.to_json(tx)?);
        }
        let next = match span.ordinals.end < thread.state.length {
            true => Self { begun: Some((thread.id, span.ordinals.end)), ..self },
            false => Self { thread: thread.id, begun: None, ..self },
        };
        Ok(Some((next, lines)))
    }
}

/// What has expired is exported as long as it is stored, and each piece uses the memory of the one before.
fn for_piece<'a>(tx: &Tx<'a>) -> Tx<'a> {
    tx.memory.inspect(|memory| memory.reuse());
    Tx { now: 0, ..*tx }
}

fn file_line(tx: &Tx<'_>, name: Key) -> Result<Value> {
    let row = FileRow::find(tx, &files::id_of(name), false)?;
    let mut line = row.describe(tx)?;
    line["file_data"] = BASE64_STANDARD.encode(row.original(tx)?).into();
    Ok(line)
}
