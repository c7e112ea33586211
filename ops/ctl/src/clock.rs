//! `node confirm-clock`.

use std::time::{Duration, UNIX_EPOCH};

use crate::confirm::Consent;
use crate::failure::Outcome;
use crate::output::fields;
use crate::server::Server;
use crate::units::counted;

/// The last second of the year 9999, after which a time cannot be printed.
const LAST_TIME_MS: u64 = 253_402_300_799_000;

/// Shows the server's time, and confirms that one.
pub async fn confirm(server: &Server, consent: Consent) -> Outcome {
    let admin = server.client.admin();
    let seen = admin.confirm_clock(None, &server.call).await?;
    let time = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(seen.unix_ms.min(LAST_TIME_MS)));
    let due = counted(seen.due_sessions, "session", "sessions");
    let action = format!("accept {time} as the time, and delete what has expired by then, which includes {due}");
    if !consent.allows(server.out, async { Ok(action) }).await? {
        return Ok(());
    }
    admin.confirm_clock(Some(seen.unix_ms), &server.call).await?;
    server.out.print("node_confirm_clock", fields!(seen => unix_ms, jump_ms, due_sessions))
}
