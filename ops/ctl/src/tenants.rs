//! `tenant list`, `tenant show`, `tenant set-quota` and `tenant remove`.

use kvkeep_client::{ErrorKind, proto};
use kvkeep_core::ErrorKind as CoreKind;
use kvkeep_core::reserved_names::SYSTEM_PREFIX;
use serde_json::{Value, json};

use crate::confirm::Consent;
use crate::failure::{Failure, Outcome};
use crate::output::fields;
use crate::server::Server;
use crate::units::counted;
use crate::{session_count, show};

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
pub async fn remove(server: &Server, name: &str, consent: Consent, force: bool) -> Outcome {
    if !consent.allows(server.out, describe_removal(server, name)).await? {
        return if force { Ok(()) } else { server.out.line("a tenant with namespaces also needs --force") };
    }
    let namespaces = server.client.admin().remove_tenant(name, force, &server.long_call()).await.map_err(|e| {
        let is_final =
            matches!(e.kind(), ErrorKind::Refused(CoreKind::Conflict | CoreKind::InvalidArgument | CoreKind::Denied));
        let mut failure = Failure::from(e);
        if !is_final {
            failure
                .advice
                .get_or_insert_with(|| "remove the cause, and repeat the command, which continues the removal".into());
        }
        failure
    })?;
    let fields = json!({ "name": name, "removed": true, "namespaces": namespaces, "left_outside": left_outside(name) });
    server.out.print("tenant_remove", fields)?;
    let archive = if server.has("archive") { ". `kvkeep archive status` shows the pending deletions" } else { "" };
    server
        .out
        .line(&format!("\nthe nodes delete its blocks and sessions in the background, or when they return{archive}"))
}

async fn describe_removal(server: &Server, name: &str) -> Outcome<String> {
    // The archive can have tenants that the cluster lacks.
    if !server.has("archive") {
        find(server, name).await?;
    }
    let all = server.namespaces().await?;
    let own = all.iter().filter(|n| n.tenant == name && !n.name.starts_with(SYSTEM_PREFIX));
    let namespaces = counted(own.count(), "namespace", "namespaces");
    let sessions = session_count::of_tenant(server, name, None).await?;
    Ok(format!("remove the tenant {name} with its quotas, {namespaces} and {sessions}"))
}

/// Returns what a cluster cannot remove, each with the next step.
fn left_outside(name: &str) -> [String; 3] {
    [
        "backups and exported files keep its sessions, and a restore brings them back: delete those files".to_owned(),
        format!(
            "a gateway's database keeps its messages and files: `kvkeep gateway user list --tenant {name}` shows its end users, and \
             `kvkeep gateway user erase` erases each"
        ),
        "a token in another node's tokens file creates the tenant again, empty: run `kvkeep token remove` there"
            .to_owned(),
    ]
}
