//! All data of one user, as JSON Lines. Each piece has its own transaction, so a slow reader holds no connection.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::{Value, json};

use super::files::{self, FileRow};
use super::responses::{self, ResponseRow};
use super::scope::Scope;
use super::transaction::Tx;
use super::users;
use crate::error::Result;
use crate::ids::Key;

/// Items in one piece.
const BATCH: i64 = 16;

/// How far an export has come.
#[derive(Clone, Copy)]
pub struct Export {
    user: Key,
    /// The last complete thread and file.
    thread: i64,
    file: i64,
    /// The thread that was begun, and the ordinal of its next item.
    begun: Option<(i64, i64)>,
}

impl Export {
    pub fn new(user: Key) -> Self {
        Self { user, thread: 0, file: 0, begun: None }
    }

    /// Returns the next lines, or `None` at the end.
    pub async fn next(&mut self, scope: &Scope) -> Result<Option<String>> {
        let this = *self;
        let Some((next, lines)) = scope.read(move |tx| this.step(tx)).await? else { return Ok(None) };
        *self = next;
        Ok(Some(lines.iter().map(|line| line.to_string() + "\n").collect()))
    }

    fn step(self, tx: &Tx<'_>) -> Result<Option<(Self, Vec<Value>)>> {
        // What has expired is exported as long as it is stored.
        let tx = &Tx { now: 0, ..*tx };
        tx.memory.inspect(|memory| memory.reuse());
        let Some(thread) = users::threads(tx, self.user, Some(self.thread), true, 1)?.pop() else {
            let Some((file, id)) = files::next_of(tx, self.user, i64::MAX, self.file)? else { return Ok(None) };
            let row = FileRow::find(tx, &id, false)?;
            let mut line = row.describe(tx)?;
            line["file_data"] = BASE64_STANDARD.encode(row.original(tx)?).into();
            return Ok(Some((Self { file, ..self }, vec![line])));
        };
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
