//! Finds short blocks that stand side by side under labels such as `Bill to:` and `Ship to:`. Forms often draw them line by line, so
//! only the labels tell them from the rows of a table.

use std::ops::Range;

use super::span::{MAX_LINE_SPACING, Span};

/// These are multiples of the font size.
const MAX_MISALIGNMENT: f64 = 0.5;
const MAX_ROW_DISTANCE: f64 = 2.5;
/// More lines are probably a table.
const MAX_LINES: usize = 7;

pub struct LabelledBlocks<'a> {
    /// The rows that they take, beginning with that of the labels.
    pub rows: Range<usize>,
    pub blocks: Vec<Vec<Span<'a>>>,
}

/// Takes the rows of a region from top to bottom. The results cannot overlap, because a block contains no further label.
pub fn find<'a>(rows: &[Vec<Span<'a>>]) -> Vec<LabelledBlocks<'a>> {
    (0..rows.len()).filter_map(|first| below(rows, first)).collect()
}

fn below<'a>(rows: &[Vec<Span<'a>>], first: usize) -> Option<LabelledBlocks<'a>> {
    let top = &rows[first];
    if top.len() < 2 || !top.iter().all(|span| is_label(span) && span.typical.is_level_with(top[0].typical)) {
        return None;
    }
    let mut labels = top.clone();
    labels.sort_by(|one, other| one.area.x0.total_cmp(&other.area.x0));
    let label_above = |span: &Span<'_>| {
        let is_aligned = |label: &Span<'_>| (label.area.x0 - span.area.x0).abs() < MAX_MISALIGNMENT * span.typical.size;
        let index = labels.iter().position(is_aligned)?;
        let stays_left = labels.get(index + 1).is_none_or(|next| span.area.x1 < next.area.x0);
        (stays_left && !is_label(span)).then_some(index)
    };
    let mut blocks: Vec<_> = labels.iter().map(|label| vec![*label]).collect();
    let mut count = 1;
    for [above, row] in rows[first..].array_windows().take(MAX_LINES + 1) {
        // A single line further down is the heading of the next section.
        let max_distance = if row.len() == 1 { MAX_LINE_SPACING } else { MAX_ROW_DISTANCE };
        let is_near = row[0].area.y1 - above[above.len() - 1].area.y1 < max_distance * row[0].typical.size;
        let Some(indices) = row.iter().map(label_above).collect::<Option<Vec<_>>>().filter(|_| is_near) else { break };
        indices.into_iter().zip(row).for_each(|(index, span)| blocks[index].push(*span));
        count += 1;
    }
    let is_text = |block: &Vec<Span<'_>>| 2 * block.iter().filter(|span| span.is_number).count() < block.len();
    (count <= 1 + MAX_LINES && blocks.iter().all(|block| block.len() > 2 && is_text(block)))
        .then_some(LabelledBlocks { rows: first..first + count, blocks })
}

fn is_label(span: &Span<'_>) -> bool {
    span.ends_with(&[':', '：'])
}
