//! Gives a server a wrong wall clock, and creates sessions whose expiry shows which time it believes.

use std::fs;
use std::time::Duration;

use kvkeep_client::sessions::OpenSession;
use kvkeep_client::{Call, ErrorKind, Namespace};
use kvkeep_waiting::eventually;

use crate::node::Node;

/// One day.
pub const DAY: Duration = Duration::from_secs(86_400);

const VARIABLE: &str = "KVKEEP_CLOCK_STEP_MS";

/// Sets the wall clock of a node ahead by so many days, or back. It takes effect at once if the node was started after the first call.
///
/// # Panics
/// If the file cannot be written.
pub fn set_clock(node: &mut Node, days: i64) {
    let file = node.beside("clock-step");
    let next = node.beside("next-clock-step");
    fs::write(&next, (days * 86_400_000).to_string())
        .and_then(|()| fs::rename(&next, &file))
        .expect("the clock is set");
    let environment = &mut node.options_mut().environment;
    if environment.iter().all(|(name, _)| name != VARIABLE) {
        environment.push((VARIABLE.into(), file.display().to_string()));
    }
}

/// Opens a session with a time to live. It tries again while a cluster elects its leader.
pub async fn open_for(ns: &Namespace, id: &str, ttl: Duration) {
    let open = OpenSession { ttl: Some(ttl), ..OpenSession::default() };
    eventually(&format!("{id} opens"), async || ns.sessions().open(id, &open, &Call::default()).await.map(drop)).await;
}

/// Returns the time that a session has left. `None`: it does not exist.
pub async fn time_left(ns: &Namespace, id: &str) -> Option<Duration> {
    eventually(&format!("{id} is looked up"), async || match ns.sessions().get(id, &Call::default()).await {
        Err(error) if error.kind() == ErrorKind::Refused(kvkeep_core::ErrorKind::UnknownSession) => Ok(None),
        found => found.map(|session| session.expires_in),
    })
    .await
}

/// Waits until a session has expired.
pub async fn wait_for_expiry(ns: &Namespace, id: &str) {
    eventually(&format!("{id} expires"), async || time_left(ns, id).await.is_none()).await;
}

/// Waits until a new session has expired, and with it all that the server takes for older.
pub async fn let_sessions_expire(ns: &Namespace) {
    open_for(ns, "brief", Duration::from_millis(1)).await;
    wait_for_expiry(ns, "brief").await;
}

/// Waits until the status of a node has exactly one warning about a clock for each of these texts, in their order.
pub async fn wait_for_clock_warnings(node: &Node, texts: &[&str]) {
    let client = node.client().await;
    eventually(&format!("the node warns of {texts:?}"), async || {
        let mut warnings = client.admin().status(&Call::default()).await.map_err(|e| vec![e.to_string()])?.warnings;
        warnings.retain(|warning| warning.starts_with("the clock of"));
        let fit = warnings.len() == texts.len() && warnings.iter().zip(texts).all(|(found, text)| found.contains(text));
        if fit { Ok(()) } else { Err(warnings) }
    })
    .await;
}
