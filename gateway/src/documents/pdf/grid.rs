//! Divides a ruled table along its lines, which show how far a merged cell reaches.

use kurbo::Rect;

use super::blocks::{line_up, lines};
use super::rules::TOLERANCE;
use super::span::Span;

/// Returns the rows of a table, or else parts the cells that are merged over several rows from these rows.
pub fn divide<'a>(region: &[Span<'a>], is_right_to_left: bool) -> Option<Vec<Vec<Span<'a>>>> {
    let cells: Vec<_> = region.iter().map(|span| Some(span.cell?.area)).collect::<Option<_>>()?;
    let all = cells.iter().copied().reduce(|all, cell| all.union(cell))?;
    let is_full_row = |span: &Span<'_>| span.cell.is_some_and(|cell| cell.row.width() > all.width() - 2. * TOLERANCE);
    if !region.iter().any(is_full_row) {
        return None;
    }
    let rows = split(region, &cells, &borders(&cells, down), down);
    if rows.len() > 1 {
        return Some(rows);
    }
    let across = |cell: &Rect| if is_right_to_left { (-cell.x1, -cell.x0) } else { (cell.x0, cell.x1) };
    let (mut tall, short): (Vec<_>, Vec<_>) = cells.iter().partition(|cell| cell.height() > all.height() - TOLERANCE);
    tall.dedup();
    if short.is_empty() {
        return Some(split(region, &cells, &borders(&cells, across), across))
            .filter(|parts| parts.len() == tall.len() && is_one_row(parts));
    }
    // A cut between the short cells would tear their rows apart.
    let rows = short.iter().copied().reduce(|all: Rect, cell| all.union(cell))?;
    let (start, end) = across(&rows);
    let mut borders = borders(&cells, across);
    borders.retain(|border| *border <= start || *border > end - TOLERANCE);
    (!borders.is_empty() && !belong_to_rows(region, &tall, &short, rows))
        .then(|| split(region, &cells, &borders, across))
}

/// Cells of two lines are wrapped if the cells at both ends of their row have one line between these two.
fn is_one_row(cells: &[Vec<Span<'_>>]) -> bool {
    let [first, inner @ .., last] = cells else { return false };
    let ([first], [last]) = (&first[..], &last[..]) else { return false };
    let surrounds = |cell: &Vec<Span<'_>>| match cell[..] {
        [upper, lower] => upper.area.y1 < first.area.center().y && lower.area.y0 > last.area.center().y,
        _ => false,
    };
    !inner.is_empty() && inner.iter().all(surrounds)
}

/// Whether the text of the `tall` cells continues single rows of the `short` ones, whose bounds are `area`.
fn belong_to_rows(region: &[Span<'_>], tall: &[Rect], short: &[Rect], area: Rect) -> bool {
    let lines_in =
        |cells: &[Rect]| lines(region.iter().filter(|span| span.cell.is_some_and(|cell| cells.contains(&cell.area))));
    let merged = lines_in(tall);
    let mut rows = lines_in(short);
    let is_wide = |cell: &Rect| cell.width() > area.width() - TOLERANCE;
    let has_subheadings = short.iter().any(is_wide) && !short.iter().all(is_wide);
    if has_subheadings {
        return tall.len() == 1 && short.iter().all(|cell| merged[0].area.y0 > cell.y0);
    }
    if let [line] = merged[..] {
        return [rows[0], rows[rows.len() - 1]].iter().any(|row| row.typical.is_level_with(line.typical));
    }
    // A column without lines between its values looks like a merged cell.
    rows.retain(|span| span.is_number);
    tall.iter().any(|cell| line_up(&rows, &lines_in(&[*cell])))
}

fn down(cell: &Rect) -> (f64, f64) {
    (cell.y0, cell.y1)
}

/// Returns the positions between cells that no cell reaches across.
fn borders(cells: &[Rect], extent: impl Fn(&Rect) -> (f64, f64)) -> Vec<f64> {
    let mut extents: Vec<_> = cells.iter().map(extent).collect();
    extents.sort_by(|one, other| one.0.total_cmp(&other.0));
    let mut borders = Vec::new();
    let mut reached = f64::MIN;
    for [(start, end), (next, _)] in extents.array_windows() {
        reached = reached.max(*start).max(end - TOLERANCE);
        borders.extend((*next > reached).then_some(next));
    }
    borders
}

fn split<'a>(
    region: &[Span<'a>],
    cells: &[Rect],
    borders: &[f64],
    extent: impl Fn(&Rect) -> (f64, f64),
) -> Vec<Vec<Span<'a>>> {
    let mut parts = vec![Vec::new(); borders.len() + 1];
    for (span, cell) in region.iter().zip(cells) {
        parts[borders.partition_point(|border| *border <= extent(cell).0)].push(*span);
    }
    parts
}
