//! Predicts when the next request of a session comes.

use std::time::Duration;

use kvkeep_client::SessionHint;

use super::{Ending, Turn};

#[derive(Default)]
pub struct Pace;

impl Pace {
    pub fn arrived(&self, _turn: &Turn) {}

    pub fn ended(&self, _turn: &Turn, ending: Ending) -> Option<SessionHint> {
        (ending == Ending::ToolCall).then_some(SessionHint::DueIn(Duration::from_secs(5)))
    }
}
