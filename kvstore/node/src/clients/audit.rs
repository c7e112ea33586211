//! The audit log: a line with the target `audit` for each call that deletes data or changes the server, for each new version of
//! the tokens file or the TLS certificate, and for each refused client. It never has a token, only the first digits of its
//! hash.

use std::path::Path;
use std::time::{Duration, Instant};

use kvkeep_core::access::TokenHash;
use kvkeep_core::{Error, Result};
use parking_lot::Mutex;

use crate::clients::connection::Via;

/// Maximum number of refused clients that are logged within [`REFUSALS_EVERY`].
const MAX_REFUSALS: u32 = 20;
/// Time after which refused clients are logged again.
const REFUSALS_EVERY: Duration = Duration::from_secs(10);

/// A call for the audit log. Its line is written when this value is dropped.
pub struct AuditedCall {
    pub tenant: String,
    pub token: Option<TokenHash>,
    pub via: Via,
    pub call: &'static str,
    /// The object that the call changes, such as a session.
    pub object: String,
    /// `None`: the client has disconnected before the end of the call.
    pub result: Option<String>,
}

impl AuditedCall {
    /// Sets the result of the call.
    pub fn finish<T>(mut self, result: &Result<T>) {
        self.result = Some(text(result));
    }
}

impl Drop for AuditedCall {
    fn drop(&mut self) {
        let Self { tenant, token, via, call, object, result } = self;
        let (token, from) = (token_id(*token), via.to_string());
        let result = result.as_deref().unwrap_or("unknown: the client has disconnected");
        tracing::info!(target: "audit", tenant, token, from, call, object, result);
    }
}

/// Logs that a file of the configuration was read again. Strings are written with escapes, so they cannot add a line.
pub fn reloaded(setting: &str, path: &Path, result: &Result<bool>) {
    let object = format!("{setting} {}", path.display());
    tracing::info!(target: "audit", call = "Reload", object, result = text(result));
}

fn text<T>(result: &Result<T>) -> String {
    result.as_ref().map_or_else(ToString::to_string, |_| "ok".to_owned())
}

fn token_id(token: Option<TokenHash>) -> String {
    token.map_or_else(|| "none".to_owned(), |token| token.id())
}

/// Logs refused clients. An attacker cannot fill the disk with them: there is a limit for each period.
#[derive(Default)]
pub struct RefusalLog(Mutex<Option<(Instant, u32)>>);

impl RefusalLog {
    /// Logs that a client was refused.
    pub fn add(&self, via: Via, token: Option<TokenHash>, call: &str, reason: &Error) {
        let count = self.count(Instant::now());
        if count <= MAX_REFUSALS {
            let (token, from, result) = (token_id(token), via.to_string(), reason.to_string());
            tracing::warn!(target: "audit", token, from, call, result);
        }
        if count == MAX_REFUSALS {
            let seconds = REFUSALS_EVERY.as_secs();
            tracing::warn!(target: "audit", seconds, "refused many clients: the next ones are only in kvkeep_denied_calls_total");
        }
    }

    /// Returns the number of refused clients in this period.
    fn count(&self, now: Instant) -> u32 {
        let mut period = self.0.lock();
        let (began, count) =
            period.filter(|(began, _)| now.duration_since(*began) < REFUSALS_EVERY).unwrap_or((now, 0));
        let count = count.saturating_add(1);
        *period = Some((began, count));
        count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_refused_clients_is_counted_again_after_each_period() {
        let (log, now) = (RefusalLog::default(), Instant::now());
        assert_eq!((log.count(now), log.count(now), log.count(now + REFUSALS_EVERY / 2)), (1, 2, 3));
        assert_eq!(log.count(now + REFUSALS_EVERY), 1);
    }
}
