//! `session tokens`, which prints the token ids that a session stores.

use kvkeep_client::sessions::ContentPart;
use kvkeep_client::{SessionInfo, Sessions};
use kvkeep_core::{Error, ErrorKind};
use serde::Serialize;
use serde_json::{Value, json};

use crate::failure::{Failure, Outcome};
use crate::output::{fields, with_schema};
use crate::server::Server;
use crate::show;

/// Number of lines that are formatted at a time.
const LINES: usize = 1 << 16;

/// A session can have millions of ids, which as JSON values would take gigabytes.
#[derive(Serialize)]
struct WithTokenIds<'a> {
    #[serde(flatten)]
    fields: Value,
    token_ids: &'a [u32],
}

/// `session tokens`
pub async fn print(server: &Server, sessions: &Sessions, id: &str) -> Outcome {
    // The ids arrive in pages, which must belong to the same conversation.
    let state = |session: SessionInfo| (session.uid, session.changed_unix_ms, session.tokens);
    let before = state(sessions.get(id, &server.call).await?);
    let tokens = sessions.tokens_all(id, &server.call).await?;
    if state(sessions.get(id, &server.call).await?) != before {
        let message = "the session was changed while its token ids were read: repeat the command";
        return Err(Error::new(ErrorKind::Conflict, message).with("session_id", id).into());
    }
    let read = tokens.ids.len() as u64;
    let total = tokens.total;
    if server.out.json {
        let part = |part: &ContentPart| fields!(part => first_token, tokens, content_id: hex::encode(&part.content_id));
        let fields = json!({
            "session_id": id,
            "tokens": total,
            "tokens_lost": total.saturating_sub(read),
            "content": show::list(&tokens.content, part),
        });
        let result = WithTokenIds { fields: with_schema("session_tokens", fields), token_ids: &tokens.ids };
        server.out.write(&serde_json::to_string(&result).map_err(std::io::Error::from)?)?;
    } else if total == 0 {
        eprintln!("the session has no token ids");
    } else {
        for ids in tokens.ids.chunks(LINES) {
            server.out.write(&ids.iter().map(u32::to_string).collect::<Vec<_>>().join("\n"))?;
        }
    }
    if tokens.damaged {
        return Err(Failure::damaged(format!("token ids are lost: only the first {read} of {total} were printed"))
            .advise("`kvkeep archive restore` or `kvkeep session import FILE` repairs the session from a copy"));
    }
    Ok(())
}
