//! Tenants and their quotas, for operators.

use std::collections::HashMap;

use kvkeep_core::catalogue::DEFAULT_TENANT;
use kvkeep_core::directory::Usage;
use kvkeep_core::{Error, ErrorKind, Result, TenantId, TenantQuota};
use kvkeep_proto::v1;
use kvkeep_store::SLICE_KEYS;
use tokio::time::Instant;

use super::namespaces::CatalogueApi;
use super::tenant_data::TenantData;
use super::{ApiCall, check_printable};

impl CatalogueApi {
    /// Returns all tenants with their quotas and their usage on this node. The directory is locked only to read sums, for some
    /// namespaces at a time.
    pub async fn list_tenants(&self, _: &ApiCall, _: v1::ListTenantsRequest) -> Result<v1::ListTenantsReply> {
        let mut usages: HashMap<TenantId, Usage> = HashMap::new();
        for slice in self.blocks.views.all().chunks(SLICE_KEYS) {
            for namespace in slice {
                let sum = usages.entry(namespace.tenant).or_default();
                *sum = sum.plus(self.blocks.inventory.usage(namespace.handle()));
            }
            tokio::task::yield_now().await;
        }
        let quotas = self.catalogue.quotas().borrow().clone();
        let info = |(id, name)| {
            let usage = usages.get(&TenantId(id)).copied().unwrap_or_default();
            let quota = quotas.iter().find(|quota| quota.tenant.0 == id).map_or([None; 2], |quota| quota.bytes);
            v1::TenantInfo {
                name,
                blocks: usage.blocks,
                dram_bytes: usage.upper_bytes,
                nvme_bytes: usage.lower_bytes,
                dram_quota_bytes: quota[0].unwrap_or(0),
                nvme_quota_bytes: quota[1].unwrap_or(0),
            }
        };
        let tenants = (0..).zip(self.catalogue.tenant_names()).filter(|(_, name)| !name.is_empty());
        Ok(v1::ListTenantsReply { tenants: tenants.map(info).collect() })
    }

    /// Changes the quotas of a tenant.
    pub async fn set_tenant_quota(
        &self,
        _: &ApiCall,
        request: v1::SetTenantQuotaRequest,
    ) -> Result<v1::SetTenantQuotaReply> {
        let wanted = [request.dram_quota_bytes, request.nvme_quota_bytes];
        if wanted == [None; 2] {
            return Err(Error::new(ErrorKind::InvalidArgument, "the request has no quota: set one for dram or nvme"));
        }
        check_printable([&*request.tenant])?;
        if request.tenant.trim() != request.tenant && self.catalogue.tenant_id(&request.tenant).is_none() {
            let message = "the name of a tenant cannot begin or end with a space";
            return Err(Error::new(ErrorKind::InvalidArgument, message).with("tenant", format!("{:?}", request.tenant)));
        }
        let tenant = self.namespaces.tenant(&request.tenant).await?;
        let known = self.catalogue.quotas().borrow().iter().find(|quota| quota.tenant == tenant).copied();
        let mut quota = known.unwrap_or(TenantQuota { tenant, bytes: [None; 2] });
        for (bytes, wanted) in quota.bytes.iter_mut().zip(wanted) {
            *bytes = wanted.map_or(*bytes, |wanted| (wanted > 0).then_some(wanted));
        }
        self.namespaces.set_quota(quota).await.map(|()| v1::SetTenantQuotaReply {})
    }

    /// Removes a tenant with all its data. It must have no token, or its clients would create it again at once.
    pub async fn remove_tenant(
        &self,
        call: &ApiCall,
        request: v1::RemoveTenantRequest,
    ) -> Result<v1::RemoveTenantReply> {
        check_printable([&*request.tenant])?;
        self.namespaces.check_tenants_are_removable()?;
        if request.tenant == DEFAULT_TENANT {
            let message = "the tenant `default` cannot be removed, but its namespaces can (kvkeep namespace remove)";
            return Err(Error::new(ErrorKind::InvalidArgument, message));
        }
        if self.auth.has_token_of(&request.tenant) {
            let message = "the tenant has a token: first remove that on every node (kvkeep token remove)";
            return Err(Error::new(ErrorKind::Conflict, message).with("tenant", request.tenant));
        }
        self.catalogue.group().barrier().await?;
        let data = self.data_of(&request.tenant, self.config.limits.end_of_wait(call, request.wait_ms));
        let namespaces = if request.force { data.destroy().await? } else { data.check_empty().await.map(|()| 0)? };
        match data.id {
            Some(tenant) => self.namespaces.remove_tenant(tenant).await?,
            None if namespaces > 0 => {}
            None => {
                let message = "there is no such tenant: `kvkeep tenant list` shows all of them";
                return Err(Error::new(ErrorKind::InvalidArgument, message).with("tenant", &request.tenant));
            }
        }
        Ok(v1::RemoveTenantReply { namespaces })
    }

    pub(super) fn data_of<'a>(&'a self, name: &'a str, until: Instant) -> TenantData<'a> {
        TenantData {
            name,
            id: self.catalogue.tenant_id(name),
            views: &self.blocks.views,
            removals: &self.removals,
            archive: self.archive.as_deref(),
            until,
        }
    }
}
