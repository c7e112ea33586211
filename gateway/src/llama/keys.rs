//! Derives the keys of blocks.
//!
//! A block's KV cache depends on the model and on all tokens before it, so the keys form a hash chain that begins with
//! the engine's identity. Each is the SHA-256 of the previous key, a tag and some content.

use bytes::Bytes;
use ring::digest::{Context, SHA256};

use super::format::to_bytes;

pub const BLOCK_TOKENS: usize = 32;

fn key_of(parent: &[u8], tag: u8, content: &[u8]) -> Bytes {
    let mut digest = Context::new(&SHA256);
    [parent, &[tag], content].into_iter().for_each(|field| digest.update(field));
    Bytes::copy_from_slice(digest.finish().as_ref())
}

/// The keys of one sequence of tokens.
pub struct Keys<'a> {
    root: Bytes,
    pub tokens: &'a [u32],
    /// The keys of the sequence's whole blocks.
    pub blocks: Vec<Bytes>,
}

impl<'a> Keys<'a> {
    pub fn new(owner: &str, tokens: &'a [u32]) -> Self {
        let root = key_of(&[0; 32], b'i', owner.as_bytes());
        let next = |parent: &mut Bytes, block: &[u32; BLOCK_TOKENS]| {
            *parent = key_of(parent, b'b', &to_bytes(block));
            Some(parent.clone())
        };
        Self { blocks: tokens.as_chunks::<BLOCK_TOKENS>().0.iter().scan(root.clone(), next).collect(), root, tokens }
    }

    /// Returns the key of the end of a slot that contained the first `length` tokens.
    pub fn end(&self, length: usize) -> Bytes {
        self.after(length, b'e')
    }

    /// Returns the key of the slice of a window that ends after `length` tokens.
    pub fn slice(&self, length: usize) -> Bytes {
        self.after(length, b'w')
    }

    fn after(&self, length: usize, tag: u8) -> Bytes {
        let blocks = length / BLOCK_TOKENS;
        let parent = self.blocks[..blocks].last().unwrap_or(&self.root);
        key_of(parent, tag, &to_bytes(&self.tokens[blocks * BLOCK_TOKENS..length]))
    }
}

/// Returns the keys of the pieces of a state. Two saves of the same tokens can differ, so the nonce keeps their pieces apart.
pub fn piece_keys(end: &[u8], nonce: u64, count: usize) -> Vec<Bytes> {
    (0..count as u64).map(|index| key_of(end, b'p', [nonce, index].map(u64::to_le_bytes).as_flattened())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Stored blocks are found only as long as these values stay. They were computed with Python's hashlib.
    #[test]
    fn keys_are_the_same_in_every_release() {
        let tokens: Vec<_> = (0..70).collect();
        let keys = Keys::new("a:b", &tokens);
        let found = [&keys.blocks[1], &keys.end(66), &piece_keys(&keys.end(66), 7, 2)[1]];
        assert_eq!(
            found.map(|key| hex::encode(&key[..8])),
            ["5988c170b7d95c18", "7e15c9743cf6788b", "ae8dc34badd9f1a5"]
        );
    }
}
