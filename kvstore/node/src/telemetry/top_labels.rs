//! The labels whose calls load most, for `kvkeepctl status`.

use std::collections::HashMap;

use kvkeep_core::TenantId;
use parking_lot::Mutex;

/// Maximum number of labels in the table.
const MAX_LABELS: usize = 256;
/// Longer labels are cut after this number of characters.
const MAX_LABEL_CHARS: usize = 128;

/// Tokens and bytes that calls with one label have loaded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Loaded {
    /// Tokens.
    pub tokens: u64,
    /// Bytes.
    pub bytes: u64,
}

/// The labels that load most. If the table is full, a new label replaces the one with the lowest rank and begins with this
/// rank, so that a label that loads often reaches the top (the algorithm "Space-Saving"). The numbers of a label never include
/// those of the replaced ones.
#[derive(Default)]
pub struct TopLabels(Mutex<HashMap<(TenantId, String), (u64, Loaded)>>);

impl TopLabels {
    /// Adds a load. Loads without a label are not counted.
    pub fn add(&self, tenant: TenantId, label: &str, loaded: Loaded) {
        if label.is_empty() {
            return;
        }
        let key = (tenant, label.chars().take(MAX_LABEL_CHARS).collect::<String>());
        let mut labels = self.0.lock();
        let mut rank = 0;
        if labels.len() >= MAX_LABELS && !labels.contains_key(&key) {
            let lowest = labels.iter().min_by_key(|(_, (rank, _))| *rank).map(|(key, (rank, _))| (key.clone(), *rank));
            if let Some((lowest, its_rank)) = lowest {
                labels.remove(&lowest);
                rank = its_rank;
            }
        }
        let (rank, sum) = labels.entry(key).or_insert((rank, Loaded::default()));
        *rank += loaded.tokens;
        sum.tokens += loaded.tokens;
        sum.bytes += loaded.bytes;
    }

    /// Returns the labels that loaded most tokens, in this order.
    pub fn top(&self, count: usize) -> Vec<(TenantId, String, Loaded)> {
        let labels = self.0.lock();
        let mut all: Vec<_> = labels.iter().map(|((tenant, label), (_, sum))| (*tenant, label.clone(), *sum)).collect();
        drop(labels);
        all.sort_by(|a, b| b.2.tokens.cmp(&a.2.tokens).then_with(|| a.1.cmp(&b.1)));
        all.truncate(count);
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn loaded(tokens: u64) -> Loaded {
        Loaded { tokens, bytes: 2 * tokens }
    }

    #[test]
    fn the_table_is_bounded_and_keeps_the_label_that_loads_most() {
        let labels = TopLabels::default();
        labels.add(TenantId(0), "", loaded(1_000_000));
        for n in 0..10 * MAX_LABELS {
            labels.add(TenantId(0), "often", loaded(50));
            labels.add(TenantId(0), &format!("once {n}"), loaded(10));
        }
        assert_eq!(labels.0.lock().len(), MAX_LABELS);
        let top = labels.top(3);
        assert_eq!(top.len(), 3);
        assert_eq!(top[0], (TenantId(0), "often".to_owned(), loaded(500 * MAX_LABELS as u64)));
        assert_eq!(top[1].2, loaded(10), "a label does not get the tokens of the one that it replaced");
    }

    #[test]
    fn tenants_have_their_own_labels() {
        let labels = TopLabels::default();
        labels.add(TenantId(1), "chat", loaded(1));
        labels.add(TenantId(2), "chat", loaded(2));
        assert_eq!(labels.top(9).len(), 2);
    }
}
