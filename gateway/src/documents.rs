//! Extracts the text of a file.
//!
//! A PDF is read in a process of its own, because a small one can unpack to gigabytes, loop, or overflow the stack of its parser.

use std::io::{Read as _, Write as _};
use std::process::{ExitCode, Stdio};
use std::time::Duration;

use axum::http::StatusCode;
use kvkeep_input::text;
use rustix::process::{Resource, Rlimit, setrlimit};
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;
use tokio::sync::Semaphore;

use crate::error::{ApiError, Result, quoted};
use crate::memory::{COPIES, Reservation};

/// The argument with which the gateway starts itself as that process.
pub const READ_PDF: &str = "--internal-read-pdf";
const MAX_FILE_BYTES: usize = 32 << 20;
const MAX_TEXT_BYTES: usize = 8 << 20;
const MAX_PAGES: usize = 2000;
const MAX_READERS: usize = 2;
const READER_BYTES: u64 = 1 << 30;
const READER_CPU_SECONDS: u64 = 60;
/// Includes the wait for other readers.
const MAX_WAIT: Duration = Duration::from_secs(300);
/// The exit code of a reader that prints why it refuses the file.
const REFUSED: u8 = 3;
const NO_TEXT: &str = "[This page has no readable text.]";

pub struct Documents {
    readers: Semaphore,
}

impl Documents {
    pub fn new() -> Self {
        Self { readers: Semaphore::new(MAX_READERS) }
    }

    /// The content decides the type, not the name.
    pub async fn text_of(&self, name: &str, bytes: &[u8], memory: &Reservation) -> Result<String> {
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
            let read = tokio::time::timeout(MAX_WAIT, self.run_reader(bytes)).await.map_err(busy)?;
            read.map_err(|error| ApiError::internal(format!("The gateway cannot start its reader of PDFs: {error}.")))?
        } else {
            plain_text(bytes)
        };
        let text = text.map_err(|why| {
            ApiError::new(StatusCode::BAD_REQUEST, "invalid_file", format!("The file {} {why}.", quoted(name)))
        })?;
        memory.grow(COPIES * text.len() as u64).map(|()| text)
    }

    async fn run_reader(&self, pdf: &[u8]) -> std::io::Result<Result<String, String>> {
        let _turn = self.readers.acquire().await;
        // This path still works after an upgrade has replaced the program's file.
        let mut command = Command::new("/proc/self/exe");
        command.arg(READ_PDF).env_clear().stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut reader = command.kill_on_drop(true).spawn()?;
        if let Some(mut input) = reader.stdin.take() {
            input.write_all(pdf).await?;
        }
        let output = reader.wait_with_output().await?;
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        Ok(match output.status.code() {
            Some(0) => Ok(text),
            Some(code) if code == i32::from(REFUSED) => Err(text),
            Some(_) => {
                Err("is a PDF whose fonts or structure the gateway cannot read. Send its text instead".to_owned())
            }
            None => Err(format!(
                "needs more than {READER_CPU_SECONDS} s or {READER_BYTES} bytes to be read. Send its text instead"
            )),
        })
    }
}

/// The whole program of a reader.
pub fn read_pdf() -> anyhow::Result<ExitCode> {
    for (resource, limit) in [(Resource::Data, READER_BYTES), (Resource::Cpu, READER_CPU_SECONDS), (Resource::Core, 0)]
    {
        // This fails only if the limit is lower already.
        let _ = setrlimit(resource, Rlimit { current: Some(limit), maximum: Some(limit) });
    }
    let mut pdf = Vec::new();
    std::io::stdin().read_to_end(&mut pdf)?;
    let (text, code) = pdf_text(&pdf).map_or_else(|why| (why, REFUSED), |text| (text, 0));
    std::io::stdout().write_all(text.as_bytes())?;
    Ok(code.into())
}

fn pdf_text(pdf: &[u8]) -> Result<String, String> {
    let mut document = pdf_extract::Document::load_mem(pdf).map_err(|_| "is a damaged PDF. Export it again")?;
    if document.is_encrypted() && document.decrypt("").is_err() {
        return Err("is a PDF with a password. Remove that".to_owned());
    }
    let (numbers, mut pages) = (document.get_pages().into_keys(), Vec::new());
    if !(1..=MAX_PAGES).contains(&numbers.len()) {
        return Err(format!("has {} readable pages, and a PDF must have 1 to {MAX_PAGES}", numbers.len()));
    }
    for number in numbers {
        let mut page = String::new();
        let read = pdf_extract::output_doc_page(&document, &mut pdf_extract::PlainTextOutput::new(&mut page), number);
        read.map_err(|_| format!("cannot be read on page {number}. Send its text instead"))?;
        page.retain(|letter| !letter.is_control() || letter.is_whitespace());
        pages.push(if page.contains(char::is_alphanumeric) { page.trim() } else { NO_TEXT }.to_owned());
    }
    let empty = pages.iter().filter(|page| *page == NO_TEXT).count();
    if 2 * empty > pages.len() {
        return Err(format!(
            "has no text on {empty} of {} pages, so it is probably a scan. Run OCR on it first",
            pages.len()
        ));
    }
    within_limit(pages.join("\n\n"))
}

fn plain_text(bytes: &[u8]) -> Result<String, String> {
    let mut decoded = Vec::new();
    match text::decoding(bytes).read_to_end(&mut decoded).and_then(|_| text::from_bytes(&decoded)) {
        Ok(text) if text.trim().is_empty() => Err("is empty".to_owned()),
        Ok(text) => within_limit(text),
        Err(_) if decoded.contains(&0) => Err("is neither a PDF nor UTF-8 text. Convert it to one of them".to_owned()),
        Err(error) => Err(format!("is no PDF, and its {error}")),
    }
}

fn within_limit(text: String) -> Result<String, String> {
    match text.len() {
        ..=MAX_TEXT_BYTES => Ok(text),
        bytes => Err(format!("has {bytes} bytes of text, and the limit is {MAX_TEXT_BYTES}. Split it")),
    }
}
