//! Master keys and data keys, for operators.

use std::collections::BTreeSet;

use kvkeep_archive::MasterKeyCounts;
use kvkeep_core::{Error, ErrorKind, Result};
use kvkeep_proto::v1;
use tokio::time::Instant;

use super::ApiCall;
use super::namespaces::CatalogueApi;
use crate::catalogue::keys::NodeKeys;

impl CatalogueApi {
    fn keys(&self) -> Result<&NodeKeys> {
        let off = || {
            Error::new(
                ErrorKind::Config,
                "this server does not encrypt: start it with --key-file (docs/operation/encryption.md)",
            )
        };
        self.namespaces.keys.as_ref().ok_or_else(off)
    }

    /// Returns the master keys with the number of data keys that they wrap, after a rotation if the request asks for one.
    pub async fn master_keys(&self, call: &ApiCall, request: v1::MasterKeysRequest) -> Result<v1::MasterKeysReply> {
        let keys = self.keys()?;
        // The reply must arrive before the deadline of the call, also on a busy machine.
        let (now, end) = (Instant::now(), self.config.limits.end_of_wait(call, request.wait_ms));
        let until = now + end.duration_since(now) / 2;
        if let Some(tier) = self.archive.as_ref().filter(|_| request.rotate) {
            tier.lifecycle.ownership.wait(end.into_std()).await?;
        }
        let MasterKeyCounts { wrapped: in_archive, refused } =
            keys.count(&self.blocks, self.archive.as_ref().map(|tier| &tier.archive), request.rotate, until).await?;
        if let Some((count, cause)) = refused {
            let message = "the storage refuses some data keys of the archive, so they may need an old master key: keep the old keys, \
                           make these objects accessible, and repeat the command";
            return Err(Error::new(ErrorKind::Io, message).with("data_keys", count).with("cause", cause));
        }
        let (known, on_nvme) = (keys.masters.ids(), keys.folder.list());
        let used: BTreeSet<_> = in_archive.keys().chain(on_nvme.iter().map(|(_, master)| master)).collect();
        let keys = known.iter().chain(used.into_iter().filter(|id| !known.contains(id))).enumerate().map(|(n, id)| {
            v1::MasterKeyUse {
                id: id.to_string(),
                state: match n {
                    0 => "current",
                    _ if n < known.len() => "old",
                    _ => "missing",
                }
                .into(),
                nvme_keys: on_nvme.iter().filter(|(_, master)| master == id).count() as u64,
                archive_keys: in_archive.get(id).copied().unwrap_or(0),
            }
        });
        Ok(v1::MasterKeysReply { keys: keys.collect() })
    }

    /// Removes all namespaces of a tenant, also those that only the archive has.
    pub async fn delete_keys(&self, call: &ApiCall, request: v1::DeleteKeysRequest) -> Result<v1::DeleteKeysReply> {
        self.keys()?;
        self.catalogue.group().barrier().await?;
        let data = self.data_of(&request.tenant, self.config.limits.end_of_wait(call, request.wait_ms));
        let namespaces = data.destroy().await?;
        if data.id.is_none() && namespaces == 0 {
            let message = "neither the cluster nor the archive has this tenant: `kvkeep tenant list` shows all";
            return Err(Error::new(ErrorKind::InvalidArgument, message).with("tenant", request.tenant.escape_default()));
        }
        Ok(v1::DeleteKeysReply { namespaces })
    }
}
