//! What one conversation of the gateway does if its requests come one at a time. An item is known by its text.

use porcupine_rs::Model;
use serde::Deserialize;

#[derive(Clone, Debug, Deserialize)]
pub struct Op {
    #[serde(flatten)]
    call: Call,
    outcome: Outcome,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(tag = "call", rename_all = "snake_case")]
enum Call {
    Add {
        items: Vec<String>,
    },
    Remove {
        item: String,
    },
    SetTopic {
        topic: String,
    },
    Delete,
    Read {
        #[serde(default)]
        seen: Seen,
    },
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct Seen {
    items: Option<Vec<String>>,
    topic: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Outcome {
    Unknown,
    Done,
    Absent,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Conversation {
    items: Vec<String>,
    /// A field of its metadata.
    topic: String,
}

/// Returns the outcome that the call must have, or `None` if it cannot have returned what it did.
fn apply(state: &mut Option<Conversation>, call: &Call) -> Option<Outcome> {
    let Some(conversation) = state else { return Some(Outcome::Absent) };
    match call {
        Call::Add { items } => conversation.items.extend_from_slice(items),
        Call::Remove { item } if !conversation.items.contains(item) => return Some(Outcome::Absent),
        Call::Remove { item } => conversation.items.retain(|other| other != item),
        Call::SetTopic { topic } => conversation.topic.clone_from(topic),
        Call::Delete => *state = None,
        Call::Read { seen } => {
            let is_right = seen.items.as_ref().is_none_or(|items| *items == conversation.items)
                && seen.topic.as_ref().is_none_or(|topic| *topic == conversation.topic);
            return is_right.then_some(Outcome::Done);
        }
    }
    Some(Outcome::Done)
}

#[derive(Clone, Debug)]
pub struct ConversationModel;

impl Model for ConversationModel {
    type State = Option<Conversation>;
    type Op = Op;
    type Metadata = ();

    fn init() -> Self::State {
        Some(Conversation::default())
    }

    fn step(state: &Self::State, op: &Op) -> (bool, Self::State) {
        let mut next = state.clone();
        let outcome = apply(&mut next, &op.call);
        (op.outcome == Outcome::Unknown || outcome == Some(op.outcome), next)
    }
}
