//! Finds the text that ruling lines hold together: boxes, tables, rows and cells.

use kurbo::Rect;

use super::rules::{Cell, TOLERANCE};
use super::span::{Span, bounds};

/// Baselines match within this fraction of the font size.
const ALIGNED: f64 = 0.3;

/// Returns the bounds of each block's text. Blocks can contain each other.
pub fn find(spans: &[Span<'_>]) -> Vec<Rect> {
    let mut enclosed: Vec<_> = spans.iter().filter_map(|span| Some((*span.cell?, span))).collect();
    let tables = distinct(enclosed.iter().map(|(cell, _)| cell.table).collect());
    enclosed.sort_by_key(|(cell, _)| key(&cell.table));
    for part in enclosed.chunk_by_mut(|one, next| one.0.table == next.0.table) {
        // A merged cell interrupts the lines between rows, so its neighbours see only a part of their table.
        let seen = part[0].0.table;
        let wholes = tables.iter().filter(|table| table.overlaps(seen) && (table.y1 - seen.y1).abs() < TOLERANCE);
        let frame = wholes.fold(seen, |all, table| all.union(*table));
        let table = with_labels(frame, spans);
        for (cell, _) in part {
            cell.table = table;
            if cell.row.x0 < frame.x0 + TOLERANCE {
                cell.row.x0 = table.x0;
            }
            if cell.row.x1 > frame.x1 - TOLERANCE {
                cell.row.x1 = table.x1;
            }
        }
    }
    let row_of = |cell: &Cell| key(&Rect { y0: cell.row.y0, y1: cell.row.y1, ..cell.table });
    enclosed.sort_by_key(|(cell, _)| (row_of(cell), key(&cell.area)));
    let mut outlines = Vec::new();
    for row in enclosed.chunk_by(|one, next| row_of(&one.0) == row_of(&next.0)) {
        let area = row.iter().fold(row[0].0.row, |all, (cell, _)| all.union(cell.row));
        let table = row[0].0.table;
        outlines.push(table);
        // A line under only some columns does not detach their values from the rest of the rows.
        let beside = inside(spans, Rect { x0: table.x0, x1: table.x1, ..area })
            .filter(|span| !area.contains(span.area.center()));
        if line_up(&lines(row.iter().map(|entry| entry.1)), &lines(beside)) {
            continue;
        }
        outlines.push(area);
        outlines.extend(wrapped_cells(row, &lines(inside(spans, area).filter(|span| span.is_number))));
    }
    distinct(outlines).into_iter().filter_map(|outline| bounds(inside(spans, outline))).collect()
}

/// Forms and charts often leave the labels or the amounts of their rows outside the frame.
fn with_labels(frame: Rect, spans: &[Span<'_>]) -> Rect {
    let beside = spans.iter().filter(|span| {
        (span.area.center().x < frame.x0 || span.is_number && span.area.center().x > frame.x1)
            && (frame.y0..frame.y1).contains(&span.area.y1)
            && span.cell.is_none_or(|cell| cell.area.contains_rect(frame))
            && !span.glyphs[0].text.starts_with(char::is_lowercase)
    });
    let labels = lines(beside);
    let area = bounds(labels.iter().copied()).filter(|_| line_up(&lines(inside(spans, frame)), &labels));
    area.map_or(frame, |area| Rect { x0: frame.x0.min(area.x0), x1: frame.x1.max(area.x1), ..frame })
}

/// Many tables rule only some of their rows, so that what looks like a wrapped cell can hold the values of several.
fn wrapped_cells(row: &[(Cell, &Span<'_>)], numbers: &[&Span<'_>]) -> Vec<Rect> {
    let cells = row.chunk_by(|one, next| one.0.area == next.0.area);
    let mut cells: Vec<_> = cells.map(|cell| (cell[0].0.area, lines(cell.iter().map(|entry| entry.1)))).collect();
    let count = cells.len();
    cells.retain(|(_, lines)| lines.len() > 1);
    let tallest = cells.iter().map(|(_, lines)| lines.len()).max();
    let full = cells.iter().filter(|(_, lines)| Some(lines.len()) == tallest).count();
    let Cell { area, table, .. } = row[0].0;
    let is_one_of_many = 3. * area.height() < table.height();
    let is_heading = area.y0 < table.y0 + TOLERANCE && full < count;
    let is_lowercase = |span: &Span<'_>| span.glyphs[0].text.starts_with(char::is_lowercase);
    let wraps =
        cells.first().is_some_and(|(_, lines)| lines.len() == 2 && !is_lowercase(lines[0]) && is_lowercase(lines[1]));
    let is_single_row = cells.len() <= 1.max(count / 2) || is_one_of_many && (2 * full <= count || is_heading || wraps);
    let lists_values = match &cells[..] {
        [(_, lines)] => count == 1 && line_up(lines, numbers),
        _ => cells.iter().any(|(_, lines)| lines.iter().filter(|line| line.is_number).count() > 1),
    };
    if is_single_row && !lists_values { cells.iter().map(|cell| cell.0).collect() } else { Vec::new() }
}

fn inside<'a>(spans: &'a [Span<'a>], area: Rect) -> impl Iterator<Item = &'a Span<'a>> {
    spans.iter().filter(move |span| area.contains(span.area.center()))
}

/// Returns one span of each line.
pub fn lines<'a>(spans: impl Iterator<Item = &'a Span<'a>>) -> Vec<&'a Span<'a>> {
    let mut spans: Vec<_> = spans.collect();
    spans.sort_by(|one, other| one.area.y1.total_cmp(&other.area.y1));
    spans.dedup_by(|next, one| one.typical.is_level_with(next.typical));
    spans
}

/// Whether there are several lines, and most of them continue in one of the `others`.
pub fn line_up(lines: &[&Span<'_>], others: &[&Span<'_>]) -> bool {
    let continues =
        |line: &Span<'_>| others.iter().any(|other| (other.area.y1 - line.area.y1).abs() < ALIGNED * line.typical.size);
    lines.len() > 1 && 2 * lines.iter().filter(|line| continues(line)).count() > lines.len()
}

fn distinct(mut areas: Vec<Rect>) -> Vec<Rect> {
    areas.sort_by_key(key);
    areas.dedup();
    areas
}

fn key(area: &Rect) -> [u64; 4] {
    [area.x0, area.y0, area.x1, area.y1].map(f64::to_bits)
}
