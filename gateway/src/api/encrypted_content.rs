//! The `encrypted_content` of a compaction item. Clients keep it, so it is a stored format.

use base64::prelude::{BASE64_URL_SAFE_NO_PAD as BASE64, Engine as _};

use crate::database::Scope;
use crate::error::{ApiError, Result};
use crate::item::ItemBody;

/// The digit is the version.
const PREFIX: &str = "kvk1.";

pub fn seal(scope: &Scope, carried: Vec<ItemBody>) -> Result<ItemBody> {
    let locked = serde_json::to_vec(&carried).ok().and_then(|json| scope.database.keys.lock(&scope.tenant, json));
    let locked = locked.ok_or_else(|| ApiError::internal("The summary cannot be encrypted."))?;
    Ok(ItemBody::Compaction { encrypted_content: format!("{PREFIX}{}", BASE64.encode(locked)), carried })
}

/// Fills in what a compaction item carries.
pub fn open(scope: &Scope, item: &mut ItemBody) -> Result<()> {
    if let ItemBody::Compaction { encrypted_content, carried } = item {
        let read = || {
            let mut locked = BASE64.decode(encrypted_content.strip_prefix(PREFIX)?).ok()?;
            serde_json::from_slice(scope.database.keys.unlock(&scope.tenant, &mut locked)?).ok()
        };
        let message = "A compaction item was changed, or comes from another tenant, database or provider. Send the history without it.";
        *carried = read()
            .ok_or_else(|| ApiError { code: "invalid_encrypted_content", ..ApiError::invalid("input", message) })?;
    }
    Ok(())
}
