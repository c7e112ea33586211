//! Extracts the text of a file.

mod cache;
mod locks;
mod pdf;
mod readers;
mod reading;

use std::io::Read as _;
use std::time::Duration;

use axum::http::StatusCode;
use kvkeep_input::text;

use self::cache::TextCache;
use self::locks::Locks;
use self::readers::Readers;
pub use self::readers::{READ_PDF, read_pdf};
use self::reading::{Reading, within_limit};
use crate::error::{ApiError, Result, quoted};
use crate::memory::COPIES;
use crate::store::{Access, EndUsers};

const MAX_FILE_BYTES: usize = 32 << 20;
/// Includes the wait for other readers.
const MAX_WAIT: Duration = Duration::from_secs(300);

pub struct Documents {
    readers: Readers,
    cache: TextCache,
    /// Requests that bring a file at the same time wait for the first one's result.
    files: Locks<cache::Id>,
}

impl Documents {
    pub fn new() -> Self {
        Self { readers: Readers::new(), cache: TextCache::new(), files: Locks::default() }
    }

    /// The content decides the type, not the name.
    pub async fn text_of(&self, name: &str, bytes: &[u8], access: &Access, users: &EndUsers) -> Result<String> {
        let text = if bytes.len() > MAX_FILE_BYTES {
            Err(format!("has {} bytes, and the limit is {MAX_FILE_BYTES}. Split it", bytes.len()))
        } else if bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes).trim_ascii_start().starts_with(b"%PDF-") {
            let busy = |_| {
                ApiError::new(
                    StatusCode::TOO_MANY_REQUESTS,
                    "rate_limit_exceeded",
                    "Too many PDFs are being read. Try again.",
                )
            };
            let read = tokio::time::timeout(MAX_WAIT, self.read_once(access.tenant.stored_name(), users, bytes))
                .await
                .map_err(busy)?;
            read.map_err(|error| ApiError::internal(format!("The gateway cannot run its reader of PDFs: {error}.")))?
        } else {
            plain_text(bytes)
        };
        let text = text.map_err(|why| {
            ApiError::new(StatusCode::BAD_REQUEST, "invalid_file", format!("The file {} {why}.", quoted(name)))
        })?;
        access.memory.grow(COPIES * text.len() as u64).map(|()| text)
    }

    /// Drops all of a tenant's texts, because the cache does not know their end users.
    pub fn forget(&self, tenant: &str) {
        self.cache.forget(tenant);
    }

    async fn read_once(&self, tenant: &str, users: &EndUsers, pdf: &[u8]) -> std::io::Result<Reading> {
        let ticket = self.cache.ticket(tenant, pdf).await;
        let _file = self.files.lock(ticket.id).await;
        if let Some(reading) = self.cache.get(&ticket) {
            return Ok(reading);
        }
        let reading = self.readers.read((tenant, &users.names), pdf).await?;
        self.cache.insert(ticket, &reading);
        Ok(reading)
    }
}

fn plain_text(bytes: &[u8]) -> Reading {
    let mut decoded = Vec::new();
    match text::decoding(bytes).read_to_end(&mut decoded).and_then(|_| text::from_bytes(&decoded)) {
        Ok(text) if text.trim().is_empty() => Err("is empty".to_owned()),
        Ok(text) => within_limit(text),
        Err(_) if decoded.contains(&0) => Err("is neither a PDF nor UTF-8 text. Convert it to one of them".to_owned()),
        Err(error) => Err(format!("is no PDF, and its {error}")),
    }
}
