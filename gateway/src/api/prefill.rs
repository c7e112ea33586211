//! Has the engine compute and store the beginning of a prompt that no user has sent yet. No reply waits for it.

use std::sync::Arc;
use std::time::Duration;

use serde_json::json;

use super::generation::ChatClient;
use crate::database::{files, jobs, users};
use crate::error::Result;
use crate::ids;
use crate::item::{Content, Item, ItemBody, Speaker};
use crate::store::{EndUsers, Finished};
use crate::turn::CacheSession;

/// Prefills that run at the same time. Further ones are left to the turns that need them.
pub const MAX_RUNNING: usize = 16;
/// The time to live of a document's session without `--cache-ttl`.
const DOCUMENT_TTL: Duration = Duration::from_secs(30 * 24 * 3600);

/// Computes what the turn after a compaction begins with.
pub fn compaction(chat_client: ChatClient, item: &Item) {
    let ItemBody::Compaction { carried, .. } = &item.body else { return };
    let summary = carried.iter().take_while(|body| body.is_instruction()).count();
    let items = carried.iter().take(summary + 1).cloned().collect();
    in_background(chat_client, |chat_client| compute(chat_client, items));
}

/// Gives an uploaded document with which a conversation begins a session of its own, which outlasts that conversation.
pub fn document(chat_client: &ChatClient, turn: &Finished, named: &EndUsers) {
    let rules = turn.items.iter().take_while(|item| item.body.is_instruction()).count();
    let Some(first) = turn.items.get(rules).filter(|_| !turn.items.iter().any(|item| item.body.is_from_model())) else {
        return;
    };
    let Some(part @ Content::InputFile { file_id: Some(id), .. }) =
        first.body.parts().iter().find(|part| part.is_file())
    else {
        return;
    };
    let mut items: Vec<_> = turn.items[..rules].iter().map(|item| item.body.clone()).collect();
    let name = format!("doc_{}", ids::of_tenant(id, &json!([chat_client.preamble(), items]).to_string()));
    items.push(ItemBody::Message { role: Speaker::User, content: vec![part.clone()] });
    // Instructions can be about the user.
    let id = id.clone();
    let named = if rules > 0 || chat_client.instructions.is_some() { named.clone() } else { EndUsers::default() };
    in_background(chat_client.clone(), |mut chat_client| async move {
        let scope = chat_client.gateway.scope(&chat_client.access)?;
        let ttl = chat_client.gateway.cache_ttl.or(Some(DOCUMENT_TTL));
        chat_client.turn.session = Some(CacheSession::stored(name.clone(), ttl));
        let is_due = scope.write(move |tx| {
            files::FileRow::find(tx, &id, true)?;
            let is_due = jobs::hold(tx, files::name_of(&id).unwrap_or_default(), &name, ttl)?;
            users::keys(tx, &named)
                .into_iter()
                .filter(|_| is_due)
                .try_for_each(|user| jobs::hold(tx, user, &name, ttl).map(drop))?;
            Ok(is_due)
        });
        if is_due.await? { compute(chat_client, items).await } else { Ok(()) }
    });
}

fn in_background<Work: Future<Output = Result<()>> + Send + 'static>(
    chat_client: ChatClient,
    work: impl FnOnce(ChatClient) -> Work,
) {
    let Ok(permit) = Arc::clone(&chat_client.gateway.prefills).try_acquire_owned() else { return };
    let work = work(chat_client.for_text(1));
    tokio::spawn(async move {
        if let Err(error) = work.await {
            tracing::info!(code = error.code, "a prefix is left to the next turn: {error}");
        }
        drop(permit);
    });
}

async fn compute(chat_client: ChatClient, items: Vec<ItemBody>) -> Result<()> {
    chat_client.ask(&items.iter().collect::<Vec<_>>()).await.map(drop)
}
