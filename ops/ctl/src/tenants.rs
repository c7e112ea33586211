//! `tenant list`, `tenant show` and `tenant set-quota`.

use kvkeep_client::proto;
use serde_json::{Value, json};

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
    let all = server.client.admin().tenants(&server.call).await?;
    let Some(one) = all.iter().find(|tenant| tenant.name == name) else {
        return Err(Failure::failed(format!("there is no tenant {name}")).advise("`kvkeep tenant list` shows all"));
    };
    server.out.print("tenant", tenant(one))
}

/// `tenant set-quota`
pub async fn set_quota(server: &Server, name: &str, dram: Option<u64>, nvme: Option<u64>) -> Outcome {
    server.client.admin().set_quota(name, dram, nvme, &server.call).await?;
    show(server, name).await
}
