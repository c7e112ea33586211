//! Decompresses the bodies that the gateway parses.

use std::io::{self, Read};

use axum::http::{HeaderValue, StatusCode};
use bytes::Bytes;
use flate2::bufread::{MultiGzDecoder, ZlibDecoder};

use crate::error::{ApiError, Result, quoted};
use crate::memory::{COPIES, Reservation};

const STEP_BYTES: u64 = 64 << 10;

/// Stops soon after `max_bytes`, so a longer result is incomplete. Blocks.
pub fn decode(encoding: &HeaderValue, body: &[u8], max_bytes: u64, memory: &Reservation) -> Result<Bytes> {
    let name = String::from_utf8_lossy(encoding.as_bytes()).to_lowercase();
    let damaged = |error: io::Error| {
        ApiError::new(StatusCode::BAD_REQUEST, "invalid_json", format!("The body is not valid {name} ({error})."))
    };
    let mut decoder: Box<dyn Read> = match name.as_str() {
        // Some clients name an encoding that they have not applied, or their character set.
        _ if matches!(body.trim_ascii_start(), [] | [b'{', ..]) || name == "identity" => Box::new(body),
        "gzip" => Box::new(MultiGzDecoder::new(body)),
        "deflate" => Box::new(ZlibDecoder::new(body)),
        "zstd" => Box::new(zstd::Decoder::with_buffer(body).map_err(damaged)?),
        _ => {
            let message = format!("The gateway cannot read the Content-Encoding {}. Use gzip or zstd.", quoted(&name));
            return Err(ApiError::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "unsupported_encoding", message));
        }
    };
    let mut plain = Vec::new();
    while plain.len() as u64 <= max_bytes {
        match decoder.by_ref().take(STEP_BYTES).read_to_end(&mut plain).map_err(damaged)? {
            0 => break,
            bytes => memory.grow(COPIES * bytes as u64)?,
        }
    }
    Ok(plain.into())
}
