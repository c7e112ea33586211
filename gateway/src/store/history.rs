//! Rebuilds a conversation from its log. Without a database, each change is appended to a session as a record, so the
//! current state results from replaying them.

use std::collections::{HashMap, HashSet};
use std::ops::Range;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::interface::ConversationHead;
use crate::item::Item;

/// One change. This is a stored format: add fields and variants, and never change one.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Record {
    /// Begins the log of a conversation. A log without it holds responses that continue each other.
    Conversation {
        created_at: u64,
        metadata: Map<String, Value>,
        items: Vec<Item>,
    },
    Metadata(Map<String, Value>),
    Items(Vec<Item>),
    ItemDeleted(String),
    /// `inherited` is the history of a branch, which has a log of its own.
    Response {
        head: Box<ResponseHead>,
        inherited: Vec<Item>,
        input: Vec<Item>,
        output: Vec<Item>,
    },
    ResponseDeleted(String),
}

/// A response without its items.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ResponseHead {
    pub id: String,
    /// The response in this log that it continues.
    pub parent: Option<String>,
    /// The fields that differ from response to response.
    pub fields: Map<String, Value>,
    pub settings: Settings,
    /// The first item that the model saw, if `truncation` has dropped some.
    pub first_seen: Option<String>,
}

/// The instructions, tools and parameters that a response repeats from its request. An agent sends the same ones with every turn.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Settings {
    Own(Map<String, Value>),
    /// The id of a response in this log that has its own.
    SameAs(String),
}

pub struct StoredResponse {
    pub head: ResponseHead,
    /// The response's inherited items, input and output, among the items of the log.
    items: Range<usize>,
    first_output: usize,
    is_deleted: bool,
}

#[derive(Default)]
pub struct History {
    pub conversation: Option<ConversationHead>,
    items: Vec<Item>,
    deleted_items: HashSet<String>,
    responses: Vec<StoredResponse>,
    response_index: HashMap<String, usize>,
}

impl History {
    pub fn apply(&mut self, record: Record) {
        match record {
            Record::Conversation { created_at, metadata, items } => {
                self.conversation = Some(ConversationHead { created_at, metadata });
                self.items.extend(items);
            }
            Record::Metadata(metadata) => {
                if let Some(conversation) = &mut self.conversation {
                    conversation.metadata = metadata;
                }
            }
            Record::Items(items) => self.items.extend(items),
            Record::ItemDeleted(id) => drop(self.deleted_items.insert(id)),
            Record::Response { head, inherited, input, output } => {
                let first = self.items.len();
                self.items.extend(inherited.into_iter().chain(input));
                let first_output = self.items.len();
                self.items.extend(output);
                self.response_index.insert(head.id.clone(), self.responses.len());
                let items = first..self.items.len();
                self.responses.push(StoredResponse { head: *head, items, first_output, is_deleted: false });
            }
            Record::ResponseDeleted(id) => {
                if let Some(&index) = self.response_index.get(&id) {
                    self.responses[index].is_deleted = true;
                }
            }
        }
    }

    /// Returns the items that are not deleted.
    pub fn items(&self) -> Vec<&Item> {
        self.visible(0..self.items.len()).collect()
    }

    pub fn response(&self, id: &str) -> Option<&StoredResponse> {
        self.any_response(id).filter(|response| !response.is_deleted)
    }

    /// Returns the newest response, even if it is deleted.
    pub fn last_response(&self) -> Option<&StoredResponse> {
        self.responses.last()
    }

    /// Whether deleting this response leaves nothing that a client can read.
    pub fn has_only(&self, id: &str) -> bool {
        self.conversation.is_none() && self.responses.iter().all(|other| other.is_deleted || other.head.id == id)
    }

    pub fn is_continued(&self, id: &str) -> bool {
        self.responses.iter().any(|other| other.head.parent.as_deref() == Some(id))
    }

    /// Returns everything before the output of a response, from the beginning of its conversation.
    pub fn input_of(&self, response: &StoredResponse) -> Vec<&Item> {
        if self.conversation.is_some() {
            return self.visible(0..response.first_output).collect();
        }
        let own = response.items.start..response.first_output;
        let mut ranges = Vec::new();
        let mut child = response;
        // A parent precedes its child, so the walk ends even in a log that somebody has edited.
        while let Some(parent) = self.parent_of(child).filter(|parent| parent.items.start < child.items.start) {
            ranges.push(parent.items.clone());
            child = parent;
        }
        ranges.into_iter().rev().chain([own]).flat_map(|range| self.visible(range)).collect()
    }

    pub fn output_of(&self, response: &StoredResponse) -> Vec<&Item> {
        self.visible(response.first_output..response.items.end).collect()
    }

    /// Returns the settings of a response, and the id of the response that holds them.
    pub fn settings_of<'a>(&'a self, response: &'a StoredResponse) -> Option<(&'a str, &'a Map<String, Value>)> {
        let holder = match &response.head.settings {
            Settings::Own(_) => response,
            Settings::SameAs(id) => self.any_response(id)?,
        };
        match &holder.head.settings {
            Settings::Own(settings) => Some((&holder.head.id, settings)),
            Settings::SameAs(_) => None,
        }
    }

    fn parent_of(&self, response: &StoredResponse) -> Option<&StoredResponse> {
        self.any_response(response.head.parent.as_ref()?)
    }

    fn any_response(&self, id: &str) -> Option<&StoredResponse> {
        self.response_index.get(id).map(|&index| &self.responses[index])
    }

    fn visible(&self, range: Range<usize>) -> impl Iterator<Item = &Item> {
        self.items[range].iter().filter(|item| !self.deleted_items.contains(&item.id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two gateways have continued `r1` at the same moment.
    const STORED: [&str; 4] = [
        r#"{"response":{"head":{"id":"r1","parent":null,"fields":{},"settings":{"own":{"top_p":1}},"first_seen":null},"inherited":[],
            "input":[{"id":"a","status":"completed","type":"message","role":"user","content":[{"type":"input_text","text":"hi"}]}],
            "output":[{"id":"b","status":"completed","type":"function_call","call_id":"c","name":"f","arguments":"{}"}]}}"#,
        r#"{"response":{"head":{"id":"r2","parent":"r1","fields":{},"settings":{"same_as":"r1"},"first_seen":null},"inherited":[],
            "input":[{"id":"c","status":"completed","type":"function_call_output","call_id":"c","output":"1"}],"output":[]}}"#,
        r#"{"response":{"head":{"id":"r3","parent":"r1","fields":{},"settings":{"same_as":"r1"},"first_seen":null},"inherited":[],
            "input":[{"id":"d","status":"completed","type":"function_call_output","call_id":"c","output":"2"}],"output":[]}}"#,
        r#"{"response_deleted":"r1"}"#,
    ];

    #[test]
    fn stored_records_of_version_1_give_each_branch_its_own_history() {
        let mut history = History::default();
        STORED.iter().for_each(|record| history.apply(serde_json::from_str(record).unwrap()));
        let last = history.response("r3").unwrap();
        let ids: Vec<_> = history.input_of(last).iter().map(|item| item.id.as_str()).collect();
        assert_eq!(ids, ["a", "b", "d"]);
        assert_eq!(history.settings_of(last).unwrap().1["top_p"], 1);
        assert!(history.response("r1").is_none() && !history.has_only("r3"));
    }
}
