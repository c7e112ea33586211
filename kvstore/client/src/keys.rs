//! The keys and the weights id that `docs/getting-started/connectors.md` recommends for new connectors. Python's `kvkeep.keys` and
//! the guide's examples compute the same ones, so connectors in different languages can share blocks.

use bytes::Bytes;
use ring::digest::{Context, Digest, SHA256};

use crate::error::{Error, Result};

/// The `hash_algorithm` of a layout with these keys.
pub const HASH_ALGORITHM: &str = "kvkeep-keys-v1";
const WEIGHTS_SCHEME: &str = "kvkeep-weights-v1";

/// An image or other input for which the prompt contains only placeholder tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Media {
    first_token: u32,
    tokens: u32,
    sha256: [u8; 32],
}

impl Media {
    /// Describes a file with this digest, whose `tokens` placeholders begin at the index `first_token` of the prompt.
    pub fn new(first_token: u32, tokens: u32, sha256: [u8; 32]) -> Self {
        Self { first_token, tokens, sha256 }
    }

    fn field(&self) -> Vec<u8> {
        [&self.first_token.to_le_bytes()[..], &self.tokens.to_le_bytes(), &self.sha256].concat()
    }
}

/// What decides the keys of a request besides its tokens. The default has no salt, adapter or media.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct KeyOptions {
    /// Separates users who must not learn from each other's hits.
    pub salt: String,
    /// The [`weights_id`] of the request's adapter.
    pub adapter: String,
    /// The images, sounds and videos of the prompt, in any order.
    pub media: Vec<Media>,
}

/// Returns the key of each complete block of a prompt.
///
/// # Errors
/// If `tokens_per_block` is 0.
pub fn block_keys(token_ids: &[u32], tokens_per_block: u32, options: &KeyOptions) -> Result<Vec<Bytes>> {
    if tokens_per_block == 0 {
        return Err(Error::invalid("tokens_per_block must be at least 1, but is 0"));
    }
    let block_tokens = tokens_per_block as usize;
    let mut media = options.media.clone();
    media.sort_unstable();
    let mut media = media.iter().peekable();

    let mut keys = Vec::with_capacity(token_ids.len() / block_tokens);
    let mut key = hash([HASH_ALGORITHM, &options.salt, &options.adapter]);
    for (block, tokens) in token_ids.chunks_exact(block_tokens).enumerate() {
        let mut fields = vec![key.as_ref().to_vec(), tokens.iter().flat_map(|id| id.to_le_bytes()).collect()];
        while let Some(input) = media.next_if(|input| input.first_token as usize / block_tokens == block) {
            fields.push(input.field());
        }
        key = hash(fields);
        keys.push(Bytes::copy_from_slice(key.as_ref()));
    }
    Ok(keys)
}

/// Identifies a model or an adapter. `files` pairs the name of each file with its SHA-256 in lowercase hexadecimal, and `settings`
/// names whatever else changes the values. The order of the pairs does not matter.
///
/// # Errors
/// If `files` is empty.
pub fn weights_id(files: &[(&str, &str)], settings: &[(&str, &str)]) -> Result<String> {
    if files.is_empty() {
        return Err(Error::invalid("files is empty: name at least one, or different weights would get the same id"));
    }
    Ok(hex::encode(hash([WEIGHTS_SCHEME.as_bytes(), hash_map(files).as_ref(), hash_map(settings).as_ref()])))
}

fn hash_map(entries: &[(&str, &str)]) -> Digest {
    let mut sorted = entries.to_vec();
    sorted.sort_unstable();
    hash(sorted.into_iter().flat_map(|(name, value)| [name, value]))
}

/// Precedes each field with its length, so that different lists never run together.
fn hash(fields: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Digest {
    let mut context = Context::new(&SHA256);
    for field in fields {
        let field = field.as_ref();
        context.update(&(field.len() as u32).to_le_bytes());
        context.update(field);
    }
    context.finish()
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use serde::Deserialize;

    use super::*;

    #[derive(Deserialize)]
    struct Vectors {
        keys: Vec<KeysVector>,
        weights_ids: Vec<WeightsVector>,
    }

    #[derive(Deserialize)]
    struct KeysVector {
        name: String,
        token_ids: Vec<u32>,
        tokens_per_block: u32,
        salt: String,
        adapter: String,
        media: Vec<MediaVector>,
        keys: Vec<String>,
    }

    #[derive(Deserialize)]
    struct MediaVector {
        first_token: u32,
        tokens: u32,
        sha256: String,
    }

    #[derive(Deserialize)]
    struct WeightsVector {
        name: String,
        files: HashMap<String, String>,
        settings: HashMap<String, String>,
        weights_id: String,
    }

    fn vectors() -> Vectors {
        serde_json::from_str(include_str!("../../../proto/examples/vectors.json")).unwrap()
    }

    fn media(vector: &MediaVector) -> Media {
        Media::new(vector.first_token, vector.tokens, hex::decode(&vector.sha256).unwrap().try_into().unwrap())
    }

    /// In descending order, which the function must not rely on.
    fn pairs(map: &HashMap<String, String>) -> Vec<(&str, &str)> {
        let mut pairs: Vec<_> = map.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
        pairs.sort_unstable();
        pairs.reverse();
        pairs
    }

    #[test]
    fn keys_match_the_published_vectors() {
        let cases = vectors().keys;
        assert!(!cases.is_empty());
        for case in cases {
            let media = case.media.iter().map(media).collect();
            let options = KeyOptions { salt: case.salt, adapter: case.adapter, media };
            let keys = block_keys(&case.token_ids, case.tokens_per_block, &options).unwrap();
            assert_eq!(keys.iter().map(hex::encode).collect::<Vec<_>>(), case.keys, "{}", case.name);
        }
    }

    #[test]
    fn weights_ids_match_the_published_vectors() {
        let cases = vectors().weights_ids;
        assert!(!cases.is_empty());
        for case in cases {
            let id = weights_id(&pairs(&case.files), &pairs(&case.settings)).unwrap();
            assert_eq!(id, case.weights_id, "{}", case.name);
        }
    }

    #[test]
    fn empty_blocks_and_weights_without_files_are_refused() {
        assert!(block_keys(&[1], 0, &KeyOptions::default()).unwrap_err().message().contains("tokens_per_block"));
        assert!(weights_id(&[], &[("dtype", "bf16")]).unwrap_err().message().contains("files is empty"));
    }
}
