//! Decides from its method and path how a request is treated.
//!
//! A path is judged as the engine would decode it. One with `.` or `..` as a segment, a backslash or an escaped percent
//! sign is refused.

use axum::http::Method;
use percent_encoding::percent_decode_str;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RouteKind {
    /// The gateway answers, whether it supports the route or not.
    Own,
    /// Uses the cache.
    Generation,
    /// Generates in Anthropic's format, and uses the cache.
    Messages,
    /// Computes a prompt without generating.
    Pooling,
    /// Needs only the tokenizer and the chat template.
    Tokenizer,
    /// Says nothing about other requests.
    Description,
    /// A static file of the engine's web UI.
    Page,
    /// Steers a running generation, so it cannot wait for the save of its slot.
    Control,
    /// Saves, restores or erases a slot of llama-server.
    SlotAction,
    /// Empties the cache, or changes the weights to which it belongs.
    Disturbing,
    /// The engine, or a proxy before it, could read another route from the path than the gateway does.
    Ambiguous,
    Unknown,
}

/// Without `/v1`, which engines accept or require as they like.
const POSTED: [(RouteKind, &[&str]); 7] = [
    (RouteKind::Generation, &["chat/completions", "completions", "completion", "infill"]),
    (RouteKind::Messages, &["messages"]),
    (RouteKind::Own, &["responses", "responses/compact"]),
    (RouteKind::Pooling, &["embeddings", "embedding", "rerank", "reranking"]),
    (RouteKind::Tokenizer, &["tokenize", "detokenize", "apply-template"]),
    (RouteKind::Tokenizer, &["messages/count_tokens", "chat/completions/input_tokens", "responses/input_tokens"]),
    (RouteKind::Control, &["chat/completions/control", "streams/lookup"]),
];
const DESCRIPTIONS: [&str; 3] = ["models", "health", "version"];
/// How these routes of vLLM and SGLang begin.
const DISTURBING: [&str; 9] = [
    "reset_prefix_cache",
    "flush_cache",
    "clear_hicache",
    "hicache/storage-backend/clear",
    "collective_rpc",
    "update_weight",
    "start_weight_update",
    "start_draft_weight_update",
    "finish_weight_update",
];
const PAGE_EXTENSIONS: [&str; 9] = ["html", "js", "css", "json", "svg", "png", "ico", "woff2", "webmanifest"];

#[derive(Clone, Debug)]
pub struct Route {
    pub kind: RouteKind,
    /// For metrics and the log. It contains nothing that the client has chosen.
    pub name: &'static str,
    /// What the engine gets. A known route has its plain spelling.
    pub path: String,
}

impl Route {
    pub fn of(method: &Method, path: &str) -> Self {
        let unchanged = |kind, name| Self { kind, name, path: path.to_owned() };
        let decoded = percent_decode_str(path).decode_utf8_lossy();
        let segments: Vec<_> = decoded.split('/').filter(|segment| !segment.is_empty()).collect();
        let rest = segments.strip_prefix(&["v1"]).unwrap_or(&segments);
        let short = rest.join("/");
        let is_read = matches!(*method, Method::GET | Method::HEAD);
        let plain = |kind, name| Self { kind, name, path: format!("/{}", segments.join("/")) };
        let named = |names: &[&'static str]| names.iter().copied().find(|name| *name == short);

        let posted = POSTED.iter().find_map(|(kind, names)| Some((*kind, named(names)?)));
        if let Some((kind, name)) = posted.filter(|_| method == Method::POST) {
            return plain(kind, name);
        }
        if let Some(name) = named(&DESCRIPTIONS).filter(|_| is_read) {
            return plain(RouteKind::Description, name);
        }
        match segments[..] {
            ["v1", "responses", "render"] => plain(RouteKind::Unknown, "other"),
            ["v1", "responses", ..] => unchanged(RouteKind::Own, "responses/id"),
            ["v1", "conversations", ..] => unchanged(RouteKind::Own, "conversations"),
            ["v1", "files", ..] => unchanged(RouteKind::Own, "files"),
            ["v1", "users", ..] => unchanged(RouteKind::Own, "users"),
            _ if !path.starts_with('/') || segments.iter().any(|segment| is_ambiguous(segment)) => {
                unchanged(RouteKind::Ambiguous, "other")
            }
            _ if DISTURBING.iter().any(|start| short.starts_with(start)) => unchanged(RouteKind::Disturbing, "other"),
            _ if rest.first() == Some(&"slots") && !is_read => unchanged(RouteKind::SlotAction, "other"),
            [] if is_read => unchanged(RouteKind::Page, "page"),
            [file] | ["_app", .., file] if is_read && is_page(file) => unchanged(RouteKind::Page, "page"),
            _ => unchanged(RouteKind::Unknown, "other"),
        }
    }

    /// Whether the gateway parses the body.
    pub fn takes_json(&self) -> bool {
        match self.kind {
            RouteKind::Own => self.name != "files",
            RouteKind::Generation | RouteKind::Messages | RouteKind::Pooling | RouteKind::Tokenizer => true,
            _ => false,
        }
    }

    pub fn is_anthropic(&self) -> bool {
        self.name.starts_with("messages")
    }
}

/// A router decodes a path before it passes it on, so the engine behind it decodes it a second time.
fn is_ambiguous(segment: &str) -> bool {
    matches!(segment, "." | "..")
        || segment.trim() != segment
        || segment.contains(|character: char| character.is_control() || "%\\?#;".contains(character))
}

fn is_page(file: &str) -> bool {
    file.rsplit_once('.').is_some_and(|(_, extension)| PAGE_EXTENSIONS.contains(&extension))
}
