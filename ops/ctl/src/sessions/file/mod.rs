//! `session export` and `session import`. `tar_file` has the file format, and `release_0_1` reads that of the first release.

pub mod export;
pub mod import;
mod release_0_1;
pub mod snapshot;
pub mod tar_file;
#[cfg(test)]
mod tests;

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use kvkeep_client::convert::layout_from_proto;
use kvkeep_client::{Sessions, proto};
use kvkeep_core::reserved_names::is_private;
use kvkeep_core::{Error, ErrorKind};
use serde_json::{Value, json};

use crate::encryption::MasterKeyArgs;
use crate::failure::{Failure, Outcome};
use crate::output::Output;
use crate::server::Server;
use crate::sessions::args::{ExportArgs, ImportArgs};
use crate::sessions::bar::Bar;
use crate::sessions::private;
use crate::show;
use crate::units::counted;
use import::Destination;
use tar_file::{Manifest, Reader};

/// Maximum size of the parts that are in memory at the same time, in bytes. A single part can be larger.
const WINDOW_BYTES: u64 = 32 << 20;
/// Smaller parts count as this many bytes, so that a call does not have too many of them.
const MIN_PART_BYTES: u64 = 32 << 10;
/// Pause between two tries of a call if the server names none.
const PAUSE: Duration = Duration::from_millis(200);
/// Longest pause between two tries of a call.
const MAX_PAUSE: Duration = Duration::from_secs(5);

/// Cuts a list of parts into windows of at most [`WINDOW_BYTES`].
pub fn windows<T>(parts: &[T], bytes: impl Fn(&T) -> u64) -> impl Iterator<Item = &[T]> {
    let bytes = move |part: &T| bytes(part).max(MIN_PART_BYTES);
    let mut sum = parts.first().map_or(0, &bytes);
    parts.chunk_by(move |_, next| {
        sum += bytes(next);
        let fits = sum <= WINDOW_BYTES;
        if !fits {
            sum = bytes(next);
        }
        fits
    })
}

/// `session export`
pub async fn export(
    server: &Server,
    namespace: proto::NamespaceInfo,
    sessions: &Sessions,
    args: &ExportArgs,
) -> Outcome {
    let (id, path, overwrite, masters) = (args.session.id.as_str(), &args.file, args.overwrite, args.keys.open()?);
    if masters.is_none() && server.has("encryption") && !args.unencrypted {
        return Err(Failure::usage("this server encrypts its data, and the file would not be encrypted")
            .advise("add --key-file FILE, or --unencrypted"));
    }
    if !overwrite && path.try_exists()? {
        return Err(Failure::failed(format!("the file {} exists", path.display()))
            .advise("choose another name, or add --overwrite to replace it"));
    }
    let folder = path.parent().filter(|p| !p.as_os_str().is_empty()).unwrap_or(Path::new("."));
    // The file gets its name when it is complete.
    let part = tempfile::Builder::new().prefix(".kvkeep-export-").tempfile_in(folder)?;
    let shared = if is_private(&namespace.name) { private::shared_name(server, &namespace.name).await? } else { None };
    let bar = Bar::new(server.out);
    let (manifest, file_bytes) = export::export(
        sessions,
        id,
        (namespace, shared),
        args.allow_missing,
        (part.reopen()?, masters.as_ref()),
        &server.call,
        &bar,
    )
    .await?;
    drop(bar);
    let branches = sessions.branches(id, &server.call).await?;
    let kept = if overwrite { part.persist(path) } else { part.persist_noclobber(path) };
    kept.map_err(|e| Failure::failed(format!("cannot write {}: {}", path.display(), e.error)))?;
    let mut fields = count_fields(&manifest);
    fields["session_id"] = id.into();
    fields["file"] = path.to_string_lossy().into();
    fields["encrypted"] = masters.is_some().into();
    fields["file_bytes"] = file_bytes.into();
    fields["tokens_lost"] = (manifest.session.tokens - manifest.tokens).into();
    fields["branches"] =
        show::list(&branches, |b| json!({ "session_id": b.id, "blocks": b.blocks, "tokens": b.tokens }));
    server.out.print("session_export", fields)?;
    if !branches.is_empty() {
        server.out.line(
            "\nthe file does not contain these branches, and one of them may be the main conversation: export each one by its id",
        )?;
    }
    Ok(())
}

/// `encryption rotate-file`
pub fn rotate_file(path: &Path, keys: &MasterKeyArgs, out: Output) -> Outcome {
    let masters =
        keys.open()?.ok_or_else(|| Failure::usage("name the new master key and the old one with --key-file"))?;
    let file = File::options().read(true).write(true).open(path);
    tar_file::rewrap(file.map_err(|e| Failure::failed(format!("cannot open {}: {e}", path.display())))?, &masters)?;
    out.print(
        "encryption_rotate_file",
        json!({ "file": path.to_string_lossy(), "master_key": masters.current().to_string() }),
    )
}

/// `session import`
pub async fn import(server: &Server, args: &ImportArgs) -> Outcome {
    let file =
        File::open(&args.file).map_err(|e| Failure::failed(format!("cannot read {}: {e}", args.file.display())))?;
    let masters = args.keys.open()?;
    let file =
        if release_0_1::has_written(&file) { release_0_1::open(file) } else { Reader::open(file, masters.as_ref()) };
    let file = file.map_err(|e| e.with("file", args.file.display()))?;
    let manifest = &file.manifest;
    let id = args.id.as_ref().unwrap_or(&manifest.session.id);
    let (namespace, to) = destination(server, args, manifest, id).await?;
    if !args.tokens_only {
        import::fits(&file, &layout_from_proto(namespace.layout)?, &namespace.weights_id)?;
    }
    let bar = Bar::new(server.out);
    let imported = import::import(&to, id, &file, args.tokens_only, &server.call, &bar).await?;
    drop(bar);
    let mut fields = show::session(&imported.session, &server.namespaces().await?);
    fields["created"] = imported.created.into();
    fields["imported_blocks"] = imported.blocks.into();
    fields["imported_tokens"] = manifest.tokens.into();
    fields["file"] = count_fields(manifest);
    server.out.print("session_import", fields)?;
    if imported.blocks < manifest.blocks.len() && !args.tokens_only {
        let left_out = manifest.blocks.len() - imported.blocks;
        server.out.line(&format!(
            "left out {}: the file does not have all parts of the first one",
            counted(left_out, "block", "blocks")
        ))?;
    }
    Ok(())
}

/// Returns the namespace for the import: the one of `--namespace`, or the one with the name in the file. `--register` creates
/// it. A private session gets a namespace of its own, with the layout and the weights of that one.
async fn destination(
    server: &Server,
    args: &ImportArgs,
    manifest: &Manifest,
    id: &str,
) -> Outcome<(proto::NamespaceInfo, Destination)> {
    let is_private_file = is_private(&manifest.namespace);
    if is_private_file && !server.has("encryption") {
        let message =
            "the file has a private session, which needs a data key of its own, and this server has no encryption";
        return Err(Failure::from(Error::new(ErrorKind::Config, message)).advise("start the server with --key-file"));
    }
    let mut name = match args.namespace.as_ref().or(manifest.shared_namespace.as_ref()) {
        Some(name) => name.clone(),
        None if is_private_file => private::shared_name(server, &manifest.namespace).await?.ok_or_else(|| {
            Failure::failed(
                "the file has a private session, and does not name the namespace through which it was opened",
            )
            .advise("name it with --namespace")
        })?,
        None => manifest.namespace.clone(),
    };
    if args.register {
        // If the namespace exists with another layout, the error names the fields that differ.
        let ns = server.client.register_namespace(&name, &manifest.layout, &manifest.weights_id).await?;
        name = ns.handle.namespace.0.to_string();
    }
    let found = server.namespace(Some(&name)).await.map_err(|e| match e.advice {
        Some(_) => e,
        None => e.advise("add --register to create the namespace as the file describes it"),
    });
    let (mut info, mut ns) = found?;
    if is_private_file && !is_private(&info.name) {
        let Some(own) = private::own_namespace(server, &info.name, id).await? else {
            return Ok((info, Destination::NewPrivate(ns.sessions())));
        };
        (info, ns) = server.namespace(Some(&own.name)).await?;
    }
    Ok((info, Destination::Among(ns.sessions())))
}

fn count_fields(manifest: &Manifest) -> Value {
    let counts = manifest.counts();
    json!({
        "blocks": manifest.blocks.len(),
        "missing_blocks": counts.missing,
        "incomplete_blocks": counts.incomplete,
        "parts": counts.parts,
        "bytes": counts.bytes,
        "tokens": manifest.tokens,
        "content_parts": manifest.content.len(),
    })
}
