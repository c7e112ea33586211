//! `tenant list`, `tenant show`, `tenant set-quota` and `tenant remove`.

use kvkeep_client::proto;
use serde_json::{Value, json};

use crate::confirm::Consent;
use crate::failure::{Failure, Outcome};
use crate::output::fields;
use crate::server::Server;
use crate::show;

/// Returns a tenant with its usage and quotas.
pub fn tenant(t: &proto::TenantInfo) -> Value {
    let quota = |bytes| (bytes > 0).then_some(bytes);
    fields!(t =>
        name, blocks, dram_bytes,
        dram_quota_bytes: quota(t.dram_quota_bytes),
        nvme_bytes,
        nvme_quota_bytes: quota(t.nvme_quota_bytes),
    )
}

/// `tenant list`
pub async fn list(server: &Server) -> Outcome {
    let all = server.client.admin().tenants(&server.call).await?;
    server.out.print("tenants", json!({ "tenants": show::list(&all, tenant) }))
}

/// `tenant show`
pub async fn show(server: &Server, name: &str) -> Outcome {
    server.out.print("tenant", tenant(&find(server, name).await?))
}

async fn find(server: &Server, name: &str) -> Outcome<proto::TenantInfo> {
    let all = server.client.admin().tenants(&server.call).await?;
    let unknown = || Failure::failed(format!("there is no tenant {name}")).advise("`kvkeep tenant list` shows all");
    all.into_iter().find(|tenant| tenant.name == name).ok_or_else(unknown)
}

/// `tenant set-quota`
pub async fn set_quota(server: &Server, name: &str, dram: Option<u64>, nvme: Option<u64>) -> Outcome {
    server.client.admin().set_quota(name, dram, nvme, &server.call).await?;
    show(server, name).await
}

/// `tenant remove`
pub async fn remove(server: &Server, name: &str, consent: Consent) -> Outcome {
    let action = async { find(server, name).await.map(|_| format!("remove the tenant {name} and its quotas")) };
    if !consent.allows(server.out, action).await? {
        return Ok(());
    }
    server.client.admin().remove_tenant(name, &server.call).await?;
    server.out.print("tenant_remove", json!({ "name": name, "removed": true }))
}
