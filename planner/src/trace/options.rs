//! The flags that say how to read a trace, and what to assume where it lacks information.

use std::time::Duration;

use clap::Args;
use serde::Serialize;

use super::cell;
use super::line::MAX_BLOCK_TOKENS;
use super::row::OwnName;
use super::time::{DateOrder, TimeUnit};

const READING: &str = "Reading a trace";
const ASSUMING: &str = "Assumptions for a trace without hashes or times";

/// How traces are read.
#[derive(Args, Clone, Debug, Serialize)]
pub struct TraceOptions {
    /// Set the tokens per hash for traces whose lines do not have this number [default: that of the format]
    #[arg(long, value_name = "TOKENS", help_heading = READING)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_BLOCK_TOKENS)))]
    pub block_tokens: Option<u32>,
    /// Read a field from a column or key with another name, such as timestamp=sent or session=headers.user
    #[arg(long, value_name = "FIELD=NAME", help_heading = READING)]
    pub field: Vec<OwnName>,
    /// Read times that are numbers in this unit [default: recognized, or that of the format]
    #[arg(long, value_name = "UNIT", ignore_case = true, help_heading = READING)]
    pub time_unit: Option<TimeUnit>,
    /// Read dates such as 01/02/2026 with the day or the month first [default: refuse them if both are possible]
    #[arg(long, value_name = "ORDER", ignore_case = true, help_heading = READING)]
    pub date_order: Option<DateOrder>,
    /// With lengths only: this share of the prompt tokens repeats an earlier prompt
    #[arg(long, value_name = "SHARE", default_value = "40%", value_parser = cell::share, help_heading = ASSUMING)]
    pub reuse: f64,
    /// With lengths only, or without times: a conversation continues after this time on average
    #[arg(long, value_name = "TIME", default_value = "3min", value_parser = pause, help_heading = ASSUMING)]
    pub turn_pause: Duration,
    /// Without times: this many conversations start in an hour [default: 2000 if the trace has text]
    #[arg(long, value_name = "NUMBER", value_parser = |text: &str| within(text, 0.01, 1e9), help_heading = ASSUMING)]
    pub conversations_per_hour: Option<f64>,
    /// With text: a token has this many bytes of UTF-8
    #[arg(long, value_name = "BYTES", default_value = "4", help_heading = ASSUMING)]
    #[arg(value_parser = |text: &str| within(text, 1.0, 16.0))]
    pub bytes_per_token: f64,
}

fn pause(text: &str) -> Result<Duration, String> {
    let pause = kvkeep_input::units::duration(text, None)?;
    let fits = (1..=30 * 86_400).contains(&pause.as_secs());
    if fits { Ok(pause) } else { Err("write a time from 1s to 30d".to_owned()) }
}

fn within(text: &str, min: f64, max: f64) -> Result<f64, String> {
    let number = text.trim().parse().ok().filter(|number| (min..=max).contains(number));
    number.ok_or_else(|| format!("write a number from {min} to {max}"))
}
