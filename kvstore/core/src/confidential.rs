//! Decides which namespaces must stay on TLS.
//!
//! For speed, a connection can let KV cache bypass TLS. Blocks with token ids or messages reveal the text of a
//! conversation, so they never do.

use crate::layout::KvLayout;
use crate::reserved_names::{SYSTEM_PREFIX, is_private};

/// The model that a client names in a layout whose blocks are token ids, as vLLM's connector does for routers.
pub const TOKEN_IDS_MODEL: &str = "token ids";
/// The start of the gateway's layouts for llama.cpp, which stores the token id beside each cell of some models.
const LLAMA_LAYOUT: &str = "llama.cpp-";

/// Whether the blocks of this namespace can contain token ids or messages.
pub fn holds_token_ids(name: &str, layout: &KvLayout) -> bool {
    name.starts_with(SYSTEM_PREFIX) || layout.model == TOKEN_IDS_MODEL || layout.memory_layout.starts_with(LLAMA_LAYOUT)
}

/// Whether the blocks of this namespace may bypass TLS on a connection that allows plain blocks.
pub fn may_travel_plain(name: &str, layout: &KvLayout) -> bool {
    !holds_token_ids(name, layout) && !is_private(name)
}
