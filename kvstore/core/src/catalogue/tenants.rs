//! The rules for adding and removing tenants. A client can outlive its tenant, so the number of a removed one is never used again.

use crate::error::{Error, ErrorKind, Result};
use crate::ids::TenantId;

use super::{Catalogue, CatalogueOutcome, DEFAULT_TENANT, MAX_TENANTS, NO_TENANT, check_text};

/// Most removed tenants that a catalogue remembers.
const MAX_REMOVED_TENANTS: usize = 65_536;

impl Catalogue {
    pub(super) fn find_tenant(&self, name: &str) -> Result<Option<CatalogueOutcome>> {
        check_text("tenant", name)?;
        let found = self.tenant(name);
        if found.is_none() && self.tenant_ids.len() >= MAX_TENANTS {
            return Err(too_many_tenants());
        }
        Ok(found.map(CatalogueOutcome::Tenant))
    }

    /// Returns the name of a tenant, which must exist.
    pub(super) fn check_tenant(&self, tenant: TenantId) -> Result<&str> {
        self.tenant_name(tenant).ok_or_else(|| match tenant {
            NO_TENANT => too_many_tenants(),
            _ => Error::new(ErrorKind::InvalidArgument, "no such tenant").with("tenant", tenant),
        })
    }

    pub(super) fn check_removable(&self, tenant: TenantId) -> Result<()> {
        let name = self.check_tenant(tenant)?;
        if name == DEFAULT_TENANT {
            return Err(Error::new(ErrorKind::InvalidArgument, "the tenant `default` cannot be removed"));
        }
        if let Some(namespace) = self.namespaces().find(|namespace| namespace.tenant == tenant) {
            let message = "only a tenant that has no namespace and has never saved a session can be removed";
            return Err(Error::new(ErrorKind::Conflict, message)
                .with("tenant", name)
                .with("namespace", &namespace.name));
        }
        if self.tenants.len() - self.tenant_ids.len() >= MAX_REMOVED_TENANTS {
            return Err(Error::new(ErrorKind::TooLarge, "the store has removed the maximum number of tenants")
                .with("max_removed_tenants", MAX_REMOVED_TENANTS));
        }
        Ok(())
    }

    pub(super) fn remove_tenant(&mut self, tenant: TenantId) -> CatalogueOutcome {
        let name = std::mem::take(&mut self.tenants[tenant.0 as usize]);
        self.tenant_ids.remove(&name);
        self.quotas.remove(&tenant);
        CatalogueOutcome::RemovedTenant(tenant)
    }
}

fn too_many_tenants() -> Error {
    let message = "the store has the maximum number of tenants: remove an unused one (kvkeep tenant remove NAME), and connect again";
    Error::new(ErrorKind::TooLarge, message).with("max_tenants", MAX_TENANTS)
}
