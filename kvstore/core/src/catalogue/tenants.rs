//! The rules for adding and removing tenants. A client can outlive its tenant, so the number of a removed one is never used again.

use crate::error::{Error, ErrorKind, Result};
use crate::ids::TenantId;
use crate::reserved_names::SYSTEM_PREFIX;

use super::{Catalogue, CatalogueOutcome, DEFAULT_TENANT, MAX_TENANTS, NO_TENANT, check_text};

/// Most removed tenants that a catalogue remembers.
const MAX_REMOVED_TENANTS: usize = 65_536;

impl Catalogue {
    /// Whether a tenant was removed. One that this catalogue has not heard of yet was not.
    pub fn is_removed_tenant(&self, tenant: TenantId) -> bool {
        self.tenants.get(tenant.0 as usize).is_some_and(String::is_empty)
    }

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
            _ if self.is_removed_tenant(tenant) => {
                Error::new(ErrorKind::Denied, "the tenant of this client was removed: connect again")
                    .with("tenant", tenant)
            }
            _ => Error::new(ErrorKind::InvalidArgument, "no such tenant").with("tenant", tenant),
        })
    }

    pub(super) fn check_removable(&self, tenant: TenantId) -> Result<()> {
        let name = self.check_tenant(tenant)?;
        if name == DEFAULT_TENANT {
            return Err(Error::new(ErrorKind::InvalidArgument, "the tenant `default` cannot be removed"));
        }
        // The archive must have recorded the removal of each of these, which a client may have created a moment ago.
        let mut of_clients = self.namespaces().filter(|namespace| !namespace.name.starts_with(SYSTEM_PREFIX));
        if let Some(namespace) = of_clients.find(|namespace| namespace.tenant == tenant) {
            let message = "a client has created a namespace during the removal of its tenant: stop that client, and repeat the removal";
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
        self.namespaces.retain(|_, namespace| namespace.tenant != tenant);
        self.by_name.retain(|(owner, _), _| *owner != tenant);
        CatalogueOutcome::RemovedTenant(tenant)
    }
}

fn too_many_tenants() -> Error {
    let message = "the store has the maximum number of tenants: remove an unused one (kvkeep tenant remove NAME), and connect again";
    Error::new(ErrorKind::TooLarge, message).with("max_tenants", MAX_TENANTS)
}
