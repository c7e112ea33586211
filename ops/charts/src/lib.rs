//! The charts of the console and of the report of the planner.
