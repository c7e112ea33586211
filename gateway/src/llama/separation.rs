//! Keeps the engine from moving one tenant's KV cache into the slot of another.

use std::sync::Arc;

use anyhow::Result;

use super::format::SlotFile;
use super::identity::{Identity, saved_file};
use super::request::Request;
use super::table::{Content, Reservation};

impl Request {
    /// Gives up the tenant's own slot unless this request keeps most of it. Otherwise the engine may replace the content from its prompt
    /// cache in RAM, which all tenants share, even though the request names the slot. What is restored afterwards is kept whole.
    pub async fn avoid_prompt_cache(&self, slot: &mut Reservation) {
        let identity = self.instance.identity().filter(|_| slot.is_own() && !self.prompt.is_empty());
        let Some(identity) = identity else { return slot.disown() };
        match self.exact_content(slot, &identity).await {
            // The engine looks into its prompt cache if less than half is kept.
            Ok(content) if 2 * self.cached_in(&content, identity.geometry.has_state) > content.tokens.len() => {
                slot.claim(Content { is_exact: false, ..content });
            }
            Ok(_) => slot.disown(),
            Err(error) => {
                self.shared.warnings.warn("a tenant's slot is not reused", &error);
                slot.disown();
            }
        }
    }

    async fn exact_content(&self, slot: &Reservation, identity: &Arc<Identity>) -> Result<Content> {
        if slot.content.is_exact {
            return Ok(slot.content.clone());
        }
        let Some(file) = saved_file(&self.shared.server, slot, self.shared.folder.new_name(slot.id)).await? else {
            return Ok(Content::default());
        };
        let identity = Arc::clone(identity);
        let file = tokio::task::spawn_blocking(move || SlotFile::open(file, &identity.geometry)).await??;
        Ok(Content { tokens: file.tokens.as_slice().into(), prompt_tokens: slot.content.prompt_tokens, is_exact: true })
    }
}
