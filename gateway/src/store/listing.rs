//! Finds all logs of a tenant: the active and idle ones, and then those that only the archive of a former cluster has.

use std::time::Duration;

use bytes::Bytes;
use kvkeep_client::ErrorKind::Refused;
use kvkeep_client::sessions::ListSessions;
use kvkeep_client::{Call, Result};
use kvkeep_core::ErrorKind;

use super::logs::Logs;
use crate::ids::{LOG_NAMESPACE, LogId};

const PAGE_TIMEOUT: Duration = Duration::from_secs(120);

/// A log can appear twice.
pub struct LogListing {
    logs: Logs,
    /// The tokens of the next pages, or `None` after the last one.
    in_cluster: Option<Bytes>,
    in_archive: Option<String>,
}

impl LogListing {
    pub fn new(logs: Logs) -> Self {
        Self { logs, in_cluster: Some(Bytes::new()), in_archive: Some(String::new()) }
    }

    pub async fn next(&mut self) -> Result<Option<Vec<LogId>>> {
        let sessions = &self.logs.sessions;
        let call = Call::default().within(PAGE_TIMEOUT);
        if let Some(token) = self.in_cluster.take() {
            let page = sessions.list_page(&ListSessions::default(), &token, 0, &call).await?;
            self.in_cluster = Some(page.next_page_token).filter(|token| !token.is_empty());
            return Ok(Some(page.sessions.iter().filter_map(|session| LogId::of_conversation(&session.id)).collect()));
        }
        let Some(token) = self.in_archive.take() else { return Ok(None) };
        let client = sessions.namespace().client();
        let page = match client.admin().archive_page(None, &token, &call).await {
            // The server has no archive.
            Err(error) if error.kind() == Refused(ErrorKind::Config) => return Ok(None),
            page => page?,
        };
        self.in_archive = Some(page.next_page_token).filter(|token| !token.is_empty());
        let own =
            page.sessions.iter().filter(|copy| copy.namespace == LOG_NAMESPACE && copy.tenant == client.hello().tenant);
        Ok(Some(own.filter_map(|copy| LogId::of_conversation(&copy.session_id)).collect()))
    }
}
