//! Tells what a gateway still has after the deletion of one of its sessions, which it recognizes by their ids.

/// The namespace in which a gateway without a database stores messages.
const MESSAGES_NAMESPACE: &str = "gateway/conversations";
/// Number of hexadecimal digits after the prefix of an id.
const ID_DIGITS: usize = 32;

/// Returns what the deletion of a session leaves, and how to erase it. `None`: no gateway stores anything else for this session.
pub fn remains(namespace: &str, id: &str) -> Option<String> {
    if with_digits("doc_", id).is_some() {
        return Some(
            "this session is only the KV cache of a document, which stays in the gateway's database. To erase it, call \
             DELETE /v1/files/FILE_ID on the gateway"
                .to_owned(),
        );
    }
    let thread = with_digits("conv_", id)?;
    if namespace == MESSAGES_NAMESPACE {
        return Some(format!(
            "this session holds the messages of a conversation, whose KV cache stays in the engine's namespace. `kvkeep session list \
             --prefix {thread}` finds it"
        ));
    }
    Some(format!(
        "this session is only the KV cache of a conversation, whose messages stay in the gateway's database, or without one in the \
         namespace {MESSAGES_NAMESPACE}. To erase them, call DELETE /v1/conversations/{thread} on the gateway, or for a chain of \
         responses DELETE /v1/responses/ID with each. `kvkeep gateway user erase USER` erases all of an end user"
    ))
}

/// Returns the prefix and the digits of an id, which can continue with a generation or as a branch.
fn with_digits<'a>(prefix: &str, id: &'a str) -> Option<&'a str> {
    let name = id.split(['.', '~']).next()?;
    let digits = name.strip_prefix(prefix)?;
    (digits.len() == ID_DIGITS && digits.bytes().all(|digit| digit.is_ascii_hexdigit())).then_some(name)
}
