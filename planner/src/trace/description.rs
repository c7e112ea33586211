//! A workload as a few distributions: how often conversations start, their turns, lengths and pauses, and the prompts that they share.

use std::collections::BTreeMap;
use std::fmt;
use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use anyhow::{anyhow, bail, ensure};
use kvkeep_core::{RequestInfo, RequestKind};
use kvkeep_input::{printable_lines, text, units};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

use super::cell;
use super::line::{DESCRIPTION, Line, MAX_BLOCK_TOKENS, MAX_REQUESTS, Owner, id_of};
use crate::blocks::PrefixId;

/// The descriptions that the program includes, by name.
const BUILT_IN: [(&str, &str); 3] = [
    ("chat", include_str!("../../workloads/chat.toml")),
    ("documents", include_str!("../../workloads/documents.toml")),
    ("agents", include_str!("../../workloads/agents.toml")),
];
/// The percentiles of a distribution, each with its distance from the median in a standard normal distribution.
const PERCENTILES: [(&str, f64, f64); 8] = [
    ("p1", 0.01, -2.326),
    ("p10", 0.10, -1.282),
    ("p25", 0.25, -0.674),
    ("p50", 0.50, 0.0),
    ("p75", 0.75, 0.674),
    ("p90", 0.90, 1.282),
    ("p95", 0.95, 1.645),
    ("p99", 0.99, 2.326),
];
/// No value is further from the median than this, in standard deviations.
const MAX_DISTANCE: f64 = 2.8;
/// Maximum number of turns of a conversation.
const MAX_TURNS: f64 = 10_000.0;
/// Largest `max_tokens`.
const MAX_TOKENS: u32 = 1 << 24;

/// Returns a number, with or without quotes. `unit`: that of a time, which can also be written with a unit of its own.
fn number(value: &toml::Value, unit: Option<Duration>) -> Option<f64> {
    match (value.as_str(), unit) {
        (Some(text), Some(unit)) => units::duration(text, Some(unit)).ok().map(|time| time.div_duration_f64(unit)),
        (Some(text), None) => cell::number(&text.into(), None).ok(),
        (None, _) => value.as_float().or(value.as_integer().map(|n| n as f64)),
    }
}

fn hours<'de, D: Deserializer<'de>>(from: D) -> Result<f64, D::Error> {
    let hours = number(&toml::Value::deserialize(from)?, Some(Duration::from_secs(3600)));
    hours.ok_or_else(|| D::Error::custom("write a number of hours, or a time such as \"90min\" or \"7d\""))
}

fn rate<'de, D: Deserializer<'de>>(from: D) -> Result<f64, D::Error> {
    number(&toml::Value::deserialize(from)?, None).ok_or_else(|| D::Error::custom("write a number, such as 2000"))
}

fn count<'de, D: Deserializer<'de>, T: From<u32>>(from: D) -> Result<T, D::Error> {
    let count = number(&toml::Value::deserialize(from)?, None).and_then(|count| cell::count(&count.into(), None).ok());
    count.map(T::from).ok_or_else(|| D::Error::custom("write a whole number, such as 512"))
}

fn share<'de, D: Deserializer<'de>>(from: D) -> Result<f64, D::Error> {
    cell::share(toml::Value::deserialize(from)?.to_string().trim_matches(['"', '\''])).map_err(D::Error::custom)
}

fn seconds<'de, D: Deserializer<'de>>(from: D) -> Result<Distribution, D::Error> {
    Distribution::parse(toml::Value::deserialize(from)?, Some(Duration::from_secs(1))).map_err(D::Error::custom)
}

/// A distribution of positive numbers, given by some percentiles. Between and beyond them it is log-normal.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(try_from = "toml::Value")]
pub struct Distribution(BTreeMap<usize, f64>);

impl TryFrom<toml::Value> for Distribution {
    type Error = &'static str;

    fn try_from(value: toml::Value) -> Result<Self, Self::Error> {
        Self::parse(value, None)
    }
}

impl Distribution {
    fn parse(value: toml::Value, unit: Option<Duration>) -> Result<Self, &'static str> {
        const WRONG: &str = "write a number above 0, or rising percentiles such as { p50 = 800, p90 = 4000 }. These can be p1, p10, p25, \
                             p50, p75, p90, p95 and p99";
        let table = match value {
            toml::Value::Table(table) => table,
            median => toml::Table::from_iter([("p50".to_owned(), median)]),
        };
        let point = |(name, value): (String, toml::Value)| {
            let value = number(&value, unit).filter(|n| *n > 0.0 && *n < 1e12)?;
            Some((PERCENTILES.iter().position(|(own, ..)| own.eq_ignore_ascii_case(&name))?, value))
        };
        let points: BTreeMap<_, _> = table.into_iter().map(point).collect::<Option<_>>().ok_or(WRONG)?;
        if points.is_empty() || !points.values().is_sorted() { Err(WRONG) } else { Ok(Self(points)) }
    }
}

impl fmt::Display for Distribution {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let points: Vec<_> = self.0.iter().map(|(n, value)| format!("{} = {value}", PERCENTILES[*n].0)).collect();
        write!(f, "{{ {} }}", points.join(", "))
    }
}

impl Distribution {
    /// Returns the distribution of some values, each at least `min`.
    pub fn of(mut values: Vec<f64>, min: f64) -> Self {
        values.sort_by(f64::total_cmp);
        let at = |share: f64| values.get((values.len() as f64 * share) as usize).map_or(min, |value| value.max(min));
        Self(PERCENTILES.iter().map(|(_, share, _)| at(*share)).enumerate().collect())
    }

    fn draw(&self, rng: &mut StdRng) -> f64 {
        let normal =
            (-2.0 * (1.0 - rng.random::<f64>()).ln()).sqrt() * (std::f64::consts::TAU * rng.random::<f64>()).cos();
        self.at(normal.clamp(-MAX_DISTANCE, MAX_DISTANCE))
    }

    pub(super) fn median(&self) -> f64 {
        self.at(0.0)
    }

    pub(super) fn p99(&self) -> f64 {
        self.at(PERCENTILES[PERCENTILES.len() - 1].2)
    }

    /// Returns the value that is this many standard deviations above the median.
    pub(super) fn at(&self, distance: f64) -> f64 {
        let points: Vec<_> = self.0.iter().map(|(n, value)| (PERCENTILES[*n].2, value.ln())).collect();
        let pair = points.windows(2).find(|pair| distance <= pair[1].0).or(points.windows(2).next_back());
        match pair {
            Some([(from, low), (to, high)]) => (low + (high - low) * (distance - from) / (to - from)).exp(),
            _ => points[0].1.exp(),
        }
    }
}

/// Prompts with which several conversations begin.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SharedPrompts {
    /// Share of the conversations that begin with one of them.
    #[serde(deserialize_with = "share")]
    pub share: f64,
    /// Number of different prompts. All are equally likely.
    #[serde(deserialize_with = "count")]
    pub count: u32,
    /// Tokens of a prompt.
    pub tokens: Distribution,
}

/// A workload. The text of [`fmt::Display`] explains the fields.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
#[expect(missing_docs, reason = "the comments in the file explain the fields")]
pub struct Description {
    #[serde(deserialize_with = "hours")]
    pub hours: f64,
    #[serde(deserialize_with = "rate")]
    pub conversations_per_hour: f64,
    pub turns: Distribution,
    pub first_tokens: Distribution,
    pub added_tokens: Distribution,
    #[serde(deserialize_with = "seconds")]
    pub pause_seconds: Distribution,
    #[serde(default, deserialize_with = "count")]
    pub max_tokens: Option<u32>,
    #[serde(default, deserialize_with = "count")]
    pub block_tokens: Option<u32>,
    #[serde(default)]
    pub shared: Vec<SharedPrompts>,
}

impl fmt::Display for Description {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "# Simulated time.\nhours = {}", self.hours)?;
        writeln!(
            f,
            "# New conversations, documents or agents.\nconversations_per_hour = {}",
            self.conversations_per_hour
        )?;
        writeln!(f, "# Requests of a conversation.\nturns = {}", self.turns)?;
        writeln!(f, "# Tokens of the first request, without a shared prompt.\nfirst_tokens = {}", self.first_tokens)?;
        writeln!(
            f,
            "# Tokens that a later request adds: the last answer and the new message.\nadded_tokens = {}",
            self.added_tokens
        )?;
        writeln!(f, "# Time between two requests of a conversation.\npause_seconds = {}", self.pause_seconds)?;
        writeln!(
            f,
            "# A conversation ends before its prompt is longer than this.\nmax_tokens = {}",
            self.max_tokens()
        )?;
        writeln!(f, "# Tokens of a simulated block.\nblock_tokens = {}", self.block_tokens())?;
        for SharedPrompts { share, count, tokens } in &self.shared {
            writeln!(f, "\n# This share of the conversations begins with one of `count` prompts.")?;
            writeln!(f, "[[shared]]\nshare = {share}\ncount = {count}\ntokens = {tokens}")?;
        }
        Ok(())
    }
}

/// The start of a conversation that others have, too.
#[derive(Clone, Copy, Default)]
pub(super) struct SharedStart {
    pub id: u64,
    pub tokens: u32,
}

impl Description {
    /// Reads a file. If there is none, `path` can be the name of a built-in description.
    ///
    /// # Errors
    /// The file cannot be read, or has a wrong value.
    pub fn read(path: &Path) -> anyhow::Result<Self> {
        let text = match BUILT_IN.iter().find(|(name, _)| path.as_os_str() == *name && !path.is_file()) {
            Some((_, text)) => (*text).to_owned(),
            None => match text::read(path, text::MAX_SMALL_FILE) {
                Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::IsADirectory) => {
                    bail!(
                        "name a TOML file or a built-in workload ({}): {e}",
                        BUILT_IN.map(|(name, _)| name).join(", ")
                    )
                }
                // Text that is copied from a web page can have spaces that TOML does not allow.
                text => text?.replace('\u{a0}', " "),
            },
        };
        let own: Self = toml::from_str(&text).map_err(|e| anyhow!(printable_lines(e.to_string().trim_end())))?;
        ensure!(own.hours > 0.0 && own.hours <= 8760.0, "hours must be above 0 and at most 8760, and is {}", own.hours);
        let conversations = own.hours * own.conversations_per_hour;
        ensure!(
            (2.0..=MAX_REQUESTS as f64).contains(&conversations),
            "hours times conversations_per_hour must be 2 to {MAX_REQUESTS}, and is {conversations}"
        );
        ensure!((1..=MAX_TOKENS).contains(&own.max_tokens()), "max_tokens must be 1 to {MAX_TOKENS}");
        ensure!((1..=MAX_BLOCK_TOKENS).contains(&own.block_tokens()), "block_tokens must be 1 to {MAX_BLOCK_TOKENS}");
        let shares: f64 = own.shared.iter().map(|shared| shared.share).sum();
        ensure!(
            shares <= 1.001 && own.shared.iter().all(|shared| shared.share >= 0.0 && shared.count > 0),
            "each [[shared]] needs a count from 1 on, and a share from 0 to 1. The sum of the shares must be at most 1, and is {shares}"
        );
        Ok(own)
    }

    pub(super) fn max_tokens(&self) -> u32 {
        self.max_tokens.unwrap_or(131_072)
    }

    /// Returns the tokens of a block.
    pub fn block_tokens(&self) -> u32 {
        self.block_tokens.unwrap_or(DESCRIPTION.tokens_per_part)
    }

    /// Generates the requests, one conversation after the other. The same seed gives the same requests.
    pub fn lines(&self, seed: u64) -> impl Iterator<Item = Line> {
        let mut rng = StdRng::seed_from_u64(seed);
        (0..(self.hours * self.conversations_per_hour).round() as u64).flat_map(move |conversation| {
            let shared = self.shared_start(&mut rng);
            let turns = self.turns_of(shared, &mut rng);
            turns.into_iter().map(move |(at_ms, tokens)| self.line(conversation, shared, at_ms, tokens))
        })
    }

    pub(super) fn shared_start(&self, rng: &mut StdRng) -> SharedStart {
        let mut left = rng.random::<f64>();
        for (kind, shared) in (0..).zip(&self.shared) {
            left -= shared.share;
            if left < 0.0 {
                let id = kind << 32 | u64::from(rng.random_range(0..shared.count));
                // A prompt has the same length in all conversations.
                return SharedStart { id, tokens: shared.tokens.draw(&mut StdRng::seed_from_u64(id)).round() as u32 };
            }
        }
        SharedStart::default()
    }

    /// Returns time and tokens of the requests of a conversation. Its start is chosen so that it ends within the simulated time.
    fn turns_of(&self, shared: SharedStart, rng: &mut StdRng) -> Vec<(u64, u32)> {
        let turns = self.turns_from_start(shared, rng);
        let start_ms = rng.random_range(0..=self.span_ms() - turns[turns.len() - 1].0);
        turns.into_iter().map(|(at_ms, tokens)| (start_ms + at_ms, tokens)).collect()
    }

    fn span_ms(&self) -> u64 {
        (self.hours * 3_600_000.0) as u64
    }

    /// As [`Self::turns_of`], for a conversation that starts at time 0.
    pub(super) fn turns_from_start(&self, shared: SharedStart, rng: &mut StdRng) -> Vec<(u64, u32)> {
        let first = shared.tokens.saturating_add(self.first_tokens.draw(rng).ceil() as u32).min(self.max_tokens());
        let (mut turns, mut at_ms, mut tokens) = (vec![(0, first)], 0_u64, first);
        for _ in 1..self.turns.draw(rng).round().min(MAX_TURNS) as u32 {
            let pause_ms = (self.pause_seconds.draw(rng) * 1000.0) as u64;
            tokens = tokens.saturating_add(self.added_tokens.draw(rng).ceil() as u32);
            if at_ms.saturating_add(pause_ms) > self.span_ms() || tokens > self.max_tokens() {
                break;
            }
            at_ms += pause_ms;
            turns.push((at_ms, tokens));
        }
        turns
    }

    fn line(&self, conversation: u64, shared: SharedStart, at_ms: u64, input_tokens: u32) -> Line {
        let tokens_per_part = self.block_tokens();
        // The id has everything on which the tokens of the block depend.
        let id = |index: u32| -> PrefixId {
            let end = ((index + 1) * tokens_per_part).min(input_tokens);
            let owner = if end <= shared.tokens { [0, shared.id] } else { [1, conversation] };
            id_of([owner[0], owner[1], u64::from(end)].map(u64::to_le_bytes).as_flattened())
        };
        Line {
            dialect: DESCRIPTION,
            time: Some(at_ms as f64),
            tokens_per_part,
            model: None,
            request: None,
            owner: Owner::Session(conversation),
            info: RequestInfo { kind: RequestKind::Chat, input_tokens, ..RequestInfo::default() },
            blocks: (0..input_tokens.div_ceil(tokens_per_part)).map(id).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn distribution(text: &str) -> Result<Distribution, &'static str> {
        toml::from_str::<toml::Table>(&format!("value = {text}")).unwrap()["value"]
            .clone()
            .try_into()
            .map_err(|_| "wrong")
    }

    #[test]
    fn drawn_values_have_the_given_percentiles() {
        let (given, mut rng) = (distribution("{ p50 = 800, p90 = 4000 }").unwrap(), StdRng::seed_from_u64(1));
        let drawn = Distribution::of((0..50_000).map(|_| given.draw(&mut rng)).collect(), 1.0);
        // A log-normal distribution is symmetric in its factors: p10 is a fifth of the median.
        for (percentile, expected) in [(1, 160.0), (3, 800.0), (5, 4000.0)] {
            assert!((drawn.0[&percentile] / expected - 1.0).abs() < 0.04, "{drawn}");
        }
        assert_eq!(distribution("7").unwrap().draw(&mut rng).round(), 7.0);
    }

    #[test]
    fn impossible_distributions_are_refused() {
        for text in ["0", "-1", "nan", "{}", "{ p51 = 1 }", "{ p50 = 9, p90 = 8 }", "\"many\""] {
            assert!(distribution(text).is_err(), "{text}");
        }
    }
}
