//! The tools that a client executes. Engines know only functions, so each tool becomes one, and its calls are translated in both directions.
//!
//! The functions open the prompt, which must not change when a search finds further tools. The model therefore reads those in the result of
//! the search, and calls them through one function that is there from the start.

mod built_in;
mod calls;
pub mod choice;
pub mod custom_input;
pub mod definitions;
pub mod restriction;
mod toolbox;

pub use calls::to_function;
pub use toolbox::Toolbox;
