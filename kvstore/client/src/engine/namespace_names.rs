//! Finds a namespace by the name that a person knows. Connectors surround the name of a model with further parts, as in
//! `transformers/Qwen/Qwen3-8B/LAYOUT`, `/models/Qwen3-8B/vllm-0.35` or `Qwen/Qwen3-8B@CONFIGURATION`.

use kvkeep_core::ErrorKind as CoreKind;
use kvkeep_core::reserved_names::is_private;
use kvkeep_input::printable;
use kvkeep_proto::v1::NamespaceInfo;

use crate::error::{Error, ErrorKind, Result};

/// Maximum number of names in an error.
const MAX_LISTED_NAMES: usize = 20;

/// Returns the namespace with this name, or else the only one whose name contains its parts. That of a private session needs its
/// exact name.
pub(super) fn pick<'a>(all: &'a [NamespaceInfo], name: &str) -> Result<&'a NamespaceInfo> {
    if let Some(exact) = all.iter().find(|namespace| namespace.name == name) {
        return Ok(exact);
    }
    let shared: Vec<_> = all.iter().filter(|namespace| !is_private(&namespace.name)).collect();
    let wanted = parts(name);
    let has_parts = |namespace: &&NamespaceInfo| {
        !wanted.is_empty() && parts(&namespace.name).windows(wanted.len()).any(|run| run == wanted)
    };
    let candidates: Vec<_> = shared.iter().copied().filter(has_parts).collect();
    let refuse = |kind, message| Error::new(ErrorKind::Refused(kind), message).with("name", printable(name));
    match candidates[..] {
        [only] => Ok(only),
        [] if shared.is_empty() => Err(refuse(
            CoreKind::UnknownNamespace,
            "this tenant has no namespace yet: check the endpoint and the token, or create it with a layout and a weights id",
        )),
        [] => Err(refuse(CoreKind::UnknownNamespace, "there is no such namespace: use one of the existing names")
            .with("namespaces", listed(&shared))),
        _ => Err(refuse(CoreKind::InvalidArgument, "the name fits several namespaces: use one of the full names")
            .with("candidates", listed(&candidates))),
    }
}

fn parts(name: &str) -> Vec<String> {
    name.trim().split(['/', '@']).filter(|part| !part.is_empty()).map(str::to_lowercase).collect()
}

fn listed(namespaces: &[&NamespaceInfo]) -> String {
    let mut names: Vec<_> = namespaces.iter().map(|namespace| printable(&namespace.name)).collect();
    names.sort();
    if names.len() > MAX_LISTED_NAMES {
        let more = names.split_off(MAX_LISTED_NAMES).len();
        names.push(format!("and {more} more"));
    }
    names.join(", ")
}
