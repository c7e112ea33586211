//! Turns the blocks of a message into the parts of a chat completion. A block that no part can carry is refused.

use serde_json::{Value, json};

use crate::api::fields::{Fields, each};
use crate::api::{Caller, Gateway, input, prompt};
use crate::error::{ApiError, Result, quoted};
use crate::store::EndUsers;

/// Replaces the source of each encoded document by its text, also within the results of tools.
pub async fn read_documents(gateway: &Gateway, caller: &Caller, users: &EndUsers, messages: &mut Value) -> Result<()> {
    let blocks = elements(Some(messages)).iter_mut().flat_map(|message| elements(message.get_mut("content")));
    let mut documents = Vec::new();
    for block in blocks {
        let is_result = block["type"] == "tool_result";
        let inner = if is_result { elements(block.get_mut("content")) } else { std::slice::from_mut(block) };
        documents.extend(inner.iter_mut().filter(|it| it["type"] == "document" && it["source"]["type"] == "base64"));
    }
    if documents.len() > input::MAX_FILES {
        return Err(input::too_many_files("messages"));
    }
    for document in documents {
        let bytes = document["source"]["data"].as_str().and_then(input::from_base64);
        let bytes = bytes.ok_or_else(|| ApiError::invalid("messages", "The 'data' of a document must be base64."))?;
        let name = document["title"].as_str().unwrap_or("document");
        let text = gateway.documents.text_of(name, &bytes, &caller.access, users).await?;
        document["source"] = json!({"type": "text", "data": text});
    }
    Ok(())
}

fn elements(list: Option<&mut Value>) -> &mut [Value] {
    list.and_then(Value::as_array_mut).map_or(&mut [], Vec::as_mut_slice)
}

/// Reads each block of a content, which can also be one text, or absent.
pub fn blocks(param: &str, content: Value) -> Result<Vec<(String, Fields)>> {
    let list = match content {
        Value::Null => Vec::new(),
        Value::String(text) => vec![text_part(text)],
        Value::Array(blocks) => blocks,
        _ => return Err(ApiError::invalid(param, format!("'{param}' must be a string or a list of blocks."))),
    };
    each(param, list, |mut block| Ok((block.required("type")?, block)))
}

/// Returns the parts for a block of a message or of a tool's result.
pub fn parts(kind: &str, mut block: Fields) -> Result<Vec<Value>> {
    match kind {
        "document" => {
            let (kind, mut source) = source(&mut block)?;
            let content = match &*kind {
                "text" => vec![text_part(source.required("data")?)],
                "content" => texts_and_images(&mut source)?,
                _ => return Err(unsupported("documents with a source", &kind, &source)),
            };
            Ok(document(content, block.optional("title")?, block.optional("context")?))
        }
        "search_result" => {
            Ok(document(texts_and_images(&mut block)?, block.optional("title")?, block.optional("source")?))
        }
        // The model knows the definitions of all tools, deferred or not.
        "tool_reference" => Ok(vec![text_part(format!("New tool: {}\n", block.required::<String>("tool_name")?))]),
        _ => Ok(vec![text_or_image(kind, block)?]),
    }
}

fn texts_and_images(owner: &mut Fields) -> Result<Vec<Value>> {
    let blocks = blocks(&owner.param("content"), owner.required("content")?)?;
    blocks.into_iter().map(|(kind, block)| text_or_image(&kind, block)).collect()
}

fn text_or_image(kind: &str, mut block: Fields) -> Result<Value> {
    let url = match kind {
        "text" => return Ok(text_part(block.required("text")?)),
        "image" => match source(&mut block)? {
            (kind, mut source) if kind == "base64" => {
                let media_type = source.optional::<String>("media_type")?;
                let media_type = media_type.as_deref().unwrap_or("image/jpeg");
                format!("data:{media_type};base64,{}", source.required::<String>("data")?)
            }
            (kind, mut source) if kind == "url" => source.required("url")?,
            (kind, source) => return Err(unsupported("images with a source", &kind, &source)),
        },
        _ => return Err(unsupported("blocks", kind, &block)),
    };
    Ok(json!({"type": "image_url", "image_url": {"url": url}}))
}

fn source(block: &mut Fields) -> Result<(String, Fields)> {
    let mut source = Fields::of(&block.param("source"), block.required("source")?)?;
    Ok((source.required("type")?, source))
}

/// The text has the same form as a file in Responses, and the document's images follow it.
fn document(content: Vec<Value>, title: Option<String>, context: Option<String>) -> Vec<Value> {
    let texts = content.iter().map(|part| part["text"].as_str().unwrap_or("[image]").trim_end());
    let context = context.map(|context| format!("<context>{context}</context>"));
    let text = texts.chain(context.as_deref()).collect::<Vec<_>>().join("\n");
    let images = content.into_iter().filter(|part| part["type"] != "text");
    std::iter::once(text_part(prompt::document(&text, &title.unwrap_or_default()))).chain(images).collect()
}

pub fn text_part(text: String) -> Value {
    Value::from_iter([("type", "text".to_owned()), ("text", text)])
}

/// Anthropic's errors have no field for the parameter, so the message names it.
pub fn unsupported(what: &str, kind: &str, object: &Fields) -> ApiError {
    let param = object.param("type");
    ApiError::unsupported(&param, &format!("{what} of type {} at '{param}'", quoted(kind)))
}
