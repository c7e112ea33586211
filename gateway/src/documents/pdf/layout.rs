//! Puts the glyphs of a page in reading order, by cutting it recursively along empty strips (XY-cut).
//!
//! Positions alone do not tell a table, which is read by rows, from columns of prose. The order of drawing usually does, so the best
//! cut is the one that this order crosses least often. Positions overrule it where a cut would tear a cell, a row or a paragraph apart.
//! Text that ruling lines enclose is cut out as a whole before it is divided.

use std::cmp::Reverse;
use std::ops::Range;

use kurbo::Rect;

use super::line::{self, Glyph};
use super::rules::Rules;
use super::span::{MAX_LINE_SPACING, MIN_PROSE_WIDTH, Span, bounds};
use super::{blocks, direction, drop_caps, formulas, grid, hyphens};

/// These are multiples of the font size.
const COLUMN_GAP: f64 = 0.8;
const MIN_GUTTER: f64 = 0.4;
const MIN_CELL_GAP: f64 = 0.15;
const MAX_INDENT: f64 = 3.;
/// A narrower strip lies between the staggered lines of neighbouring cells.
const MIN_ROW_GAP: f64 = 0.3;
const SECTION_GAP: f64 = 1.5;
const PANEL_GAP: f64 = 5.;
/// A taller cell with turned text is the margin of a page.
const MAX_HEADING_HEIGHT: f64 = 40.;
const LETTERHEAD_GAP: f64 = 15.;

/// Widths count as equal from this ratio on.
const SIMILAR: f64 = 0.8;
/// Fewer lines do not tell what kind of column they form.
const MIN_LINES: usize = 4;
/// Tearing text apart costs as much as crossing a cut there and back.
const TEAR: usize = 2;
/// The search for blocks takes quadratic time, so a page with more spans is ordered without its cells.
const MAX_RULED_SPANS: usize = 10_000;

/// An empty strip across a region.
#[derive(Clone, Copy)]
struct Cut {
    start: f64,
    /// Where it ends.
    position: f64,
    /// A multiple of the font size.
    width: f64,
    /// How often the order of drawing crosses it, plus what it tears apart.
    cost: usize,
    paragraphs: usize,
}

pub fn text_of(mut glyphs: Vec<Glyph>, strokes: &[Rect]) -> String {
    direction::turn_vertical_writing(&mut glyphs);
    if glyphs.iter().any(|glyph| glyph.degrees != glyphs[0].degrees) {
        direction::straighten_curves(&mut glyphs);
        glyphs = with_upright_cells(&glyphs, strokes);
    }
    glyphs.sort_by_key(|glyph| glyph.degrees);
    let mut directions: Vec<_> = glyphs.chunk_by(|one, next| one.degrees == next.degrees).collect();
    directions.sort_by_key(|glyphs| Reverse(glyphs.len()));
    directions.iter().map(|glyphs| text_of_direction(glyphs, &Rules::new(strokes, glyphs[0].degrees))).collect()
}

/// Replaces each turned heading of a ruled table by one upright glyph, so that it is read in its row.
fn with_upright_cells(glyphs: &[Glyph], strokes: &[Rect]) -> Vec<Glyph> {
    let count = |degrees: &u16| glyphs.iter().filter(|glyph| glyph.degrees == *degrees).count();
    let degrees = [270, 180, 90, 0].into_iter().max_by_key(count).unwrap_or(0);
    let rules = Rules::new(strokes, degrees);
    let cell_of = |glyph: &Glyph| (glyph.degrees != degrees).then(|| rules.cell_at(glyph.middle(degrees))).flatten();
    let has_upright_text = |area: Rect| {
        glyphs.iter().any(|glyph| glyph.degrees == degrees && area.contains(glyph.middle(degrees)) && !glyph.is_space())
    };
    let mut upright = Vec::with_capacity(glyphs.len());
    for run in glyphs.chunk_by(|one, next| one.degrees == next.degrees && cell_of(one) == cell_of(next)) {
        match cell_of(&run[0]).filter(|cell| has_upright_text(cell.table) && !has_upright_text(cell.area)) {
            Some(cell) if cell.area.height() < MAX_HEADING_HEIGHT * run[0].size && !run.iter().all(Glyph::is_space) => {
                let text = text_of_direction(run, &Rules::default()).trim().into();
                let (left, base) = cell.area.center().into();
                upright.push(Glyph { text, degrees, left, right: left + 0.1 * run[0].size, base, ..run[0].clone() });
            }
            _ => upright.extend_from_slice(run),
        }
    }
    upright
}

fn text_of_direction(glyphs: &[Glyph], rules: &Rules) -> String {
    let mut glyphs = line::without_overprints(glyphs);
    drop_caps::raise(&mut glyphs);
    let glyphs = formulas::flattened(&glyphs, rules);
    let is_right_to_left = line::is_right_to_left(&glyphs);
    let continues = |one: &Glyph, next: &Glyph| {
        one.is_level_with(next)
            && one.gap_to(next).max(next.gap_to(one)) < COLUMN_GAP
            && !(one.is_space() && next.is_space())
            && !(one.gap_to(next) > MIN_CELL_GAP && rules.separate(one.right, next.left, one.middle(one.degrees).y))
    };
    let mut spans: Vec<_> = glyphs.chunk_by(continues).filter_map(Span::new).collect();
    let searched = spans.iter().filter(|_| spans.len() <= MAX_RULED_SPANS);
    let cells: Vec<_> = searched.map(|span| rules.cell_at(span.area.center())).collect();
    spans.iter_mut().zip(&cells).for_each(|(span, cell)| span.cell = cell.as_ref());
    let spans = in_order(spans, rules, is_right_to_left);
    let mut text = String::new();
    let mut above = f64::MIN;
    for spans in spans.chunk_by(|one, next| one.typical.is_level_with(next.typical)) {
        let line = text_of_line(spans, is_right_to_left);
        let Glyph { base, size, .. } = spans[0].typical;
        let is_next = (0.0..2. * MAX_LINE_SPACING * size).contains(&(base - above));
        if is_next
            && line.starts_with(char::is_lowercase)
            && text.strip_suffix('-').is_some_and(|rest| rest.ends_with(char::is_alphabetic))
        {
            text.pop();
            text.push(hyphens::BREAK);
        } else {
            text += if (base - above).abs() < MAX_LINE_SPACING * size { "\n" } else { "\n\n" };
        }
        text += &line;
        above = *base;
    }
    text
}

fn text_of_line(spans: &[Span<'_>], is_right_to_left: bool) -> String {
    let join = |spans: &[Span<'_>]| {
        line::text_of(spans.iter().flat_map(|span| span.glyphs).cloned().collect(), is_right_to_left)
    };
    // Numbers have no direction, but the cells of a row must follow their headings.
    if is_right_to_left && 2 * spans.iter().filter(|span| span.is_number).count() >= spans.len() {
        let cells = spans.chunk_by(|one, next| one.area.x0 - next.area.x1 < MIN_GUTTER * one.typical.size);
        return cells.map(join).collect::<Vec<_>>().join(" ");
    }
    join(spans)
}

fn in_order<'a>(spans: Vec<Span<'a>>, rules: &Rules, is_right_to_left: bool) -> Vec<Span<'a>> {
    let blocks = blocks::find(&spans);
    let mut ordered = Vec::with_capacity(spans.len());
    let mut regions = vec![spans];
    while let Some(region) = regions.pop() {
        let area = bounds(region.iter()).unwrap_or_default();
        let inner: Vec<_> =
            blocks.iter().copied().filter(|block| area.contains_rect(*block) && area != *block).collect();
        let divide = |blocks| divide(&region, blocks, rules, is_right_to_left);
        match grid::divide(&region, is_right_to_left).or_else(|| divide(&inner)).or_else(|| divide(&[])) {
            Some(parts) => regions.extend(parts.into_iter().rev()),
            None => ordered.extend(region),
        }
    }
    ordered
}

/// Each part keeps the order of drawing, and no cut runs through one of the `blocks`.
fn divide<'a>(
    region: &[Span<'a>],
    blocks: &[Rect],
    rules: &Rules,
    is_right_to_left: bool,
) -> Option<Vec<Vec<Span<'a>>>> {
    let across =
        |span: &Span<'_>| if is_right_to_left { (-span.area.x1, -span.area.x0) } else { (span.area.x0, span.area.x1) };
    let mut rows = cuts(region, down, 0.);
    let mut columns = cuts(region, across, MIN_GUTTER);
    if !columns.is_empty()
        && let Some(parts) = below_heading(region, &rows, rules)
    {
        return Some(parts);
    }
    rows.retain(|cut| !blocks.iter().any(|block| block.y0 < cut.position && cut.position < block.y1));
    let sign = if is_right_to_left { -1. } else { 1. };
    columns.retain(|cut| !blocks.iter().any(|block| block.x0 < sign * cut.position && sign * cut.position < block.x1));
    if rows.is_empty() {
        let borders = match blocks.iter().max_by(|one, other| one.height().total_cmp(&other.height())) {
            Some(tallest) => borders_beside(*tallest, &columns, rules, sign),
            None => best(columns),
        };
        return (!borders.is_empty()).then(|| split(region, &borders, across));
    }
    if let Some(parts) = letterhead(region, &rows, across) {
        return Some(parts);
    }
    let mut halves = columns.iter().filter(|cut| cut.width > SECTION_GAP).map(|cut| split(region, &[*cut], across));
    if let Some(panels) = halves.find(|halves| are_panels(halves, rules)) {
        let ends: Vec<_> = rows.iter().copied().filter(|cut| cut.width > PANEL_GAP).collect();
        return Some(if ends.is_empty() { panels } else { split(region, &ends, down) });
    }
    let parts = split(region, &columns, across);
    if rows.len() > 1 && rows.iter().any(|cut| cut.width < MIN_ROW_GAP) {
        if let Some(borders) = cell_borders(&rows, &columns, &parts) {
            return Some(split(region, &borders, across));
        }
        rows.iter_mut().filter(|cut| cut.width < MIN_ROW_GAP).for_each(|cut| cut.cost += TEAR);
    }
    // Long cells look like prose too, but they are drawn cell by cell, and row by row.
    let has_rows = rows.iter().filter(|cut| cut.cost <= 1).count() > 1;
    if let Some(cut) = gutter(&columns, parts).filter(|cut| cut.cost > if has_rows { rows.len() } else { 1 + TEAR }) {
        let margins = [rows[0], rows[rows.len() - 1]].into_iter().filter(|cut| cut.width > SECTION_GAP);
        let without_margin = margins
            .map(|cut| split(region, &[cut], down))
            .find(|parts| parts.iter().any(|part| part.len() < MIN_LINES));
        return without_margin.or_else(|| Some(split(region, &[cut], across)));
    }
    if let Some(sections) = [25..55, 55..75].into_iter().find_map(|percents| around_columns(region, &rows, percents)) {
        return Some(sections);
    }
    let cheapest = best(columns.clone());
    if cheapest.first().is_some_and(|cut| cut.cost <= 1) {
        let parts = split(region, &cheapest, across);
        if has_legend(&parts) {
            return Some(split(region, &cheapest[cheapest.len() - 1..], across));
        }
        if is_table(&rows, &parts) {
            return Some(split(region, &rows, down));
        }
    }
    weigh_alignment(&mut columns, &rows, region, across);
    let columns = best(columns);
    // Such a cut would interleave columns.
    rows.retain(|cut| cut.paragraphs < 2);
    if rows.iter().chain(&columns).all(|cut| cut.cost > 1) {
        // The order of drawing tells little here, so empty lines count for more.
        rows.iter_mut()
            .filter(|cut| cut.width > SECTION_GAP && cut.paragraphs == 0)
            .for_each(|cut| cut.cost = cut.cost.div_ceil(2).max(2));
    }
    let mut rows = best(rows);
    // Blocks that stand side by side only show once their section is cut out.
    let widest = rows.iter().map(|cut| cut.width).fold(0., f64::max);
    rows.retain(|cut| cut.width >= SIMILAR * widest);
    // A field belongs beside its label, although it is drawn after the whole page.
    let fields = region.iter().filter(|span| span.typical.is_filled_in).count();
    // A paragraph stays whole if the text beside it is far away, unless numbers suggest the rows of a table.
    let tears_prose = rows.iter().all(|cut| cut.paragraphs == 1) && !region.iter().any(|span| span.is_number);
    let spares_paragraph = |column: &Cut| tears_prose && column.cost <= 1 && column.width > 2. * SECTION_GAP;
    match (rows.first(), columns.first()) {
        (None, None) => None,
        (Some(row), column) if column.is_none_or(|cut| row.cost <= cut.cost + fields && !spares_paragraph(cut)) => {
            Some(split(region, &rows, down))
        }
        _ => Some(split(region, &columns, across)),
    }
}

fn down(span: &Span<'_>) -> (f64, f64) {
    (span.area.y0, span.area.y1)
}

/// Cuts off a centred title or an underlined row of headings, which belongs to all columns below it.
fn below_heading<'a>(region: &[Span<'a>], rows: &[Cut], rules: &Rules) -> Option<Vec<Vec<Span<'a>>>> {
    let parts = split(region, rows.get(..1)?, down);
    let area = bounds(region.iter())?;
    let is_heading = match &parts[0][..] {
        [title] => {
            title.cell.is_none_or(|cell| cell.area.width() > area.width())
                && title.area.x0 > area.x0 + area.width() / 4.
                && title.area.x1 < area.x1 - area.width() / 4.
                && parts[1].iter().all(|span| span.typical.size <= title.typical.size)
                && parts[1].iter().filter(|span| span.typical.size < title.typical.size).count()
                    >= MIN_LINES.max(parts[1].len() - 1)
        }
        _ => {
            rows.len() == 1
                && rules
                    .crossing(Rect { y0: rows[0].start, y1: rows[0].position, ..area })
                    .map(|(left, right)| right.min(area.x1) - left.max(area.x0))
                    .sum::<f64>()
                    > area.width() - region[0].typical.size
        }
    };
    is_heading.then_some(parts)
}

/// Parts two blocks at the top of a region from each other and from the rest, if they are far apart and their lines do not match up.
fn letterhead<'a>(
    region: &[Span<'a>],
    rows: &[Cut],
    across: impl Fn(&Span<'_>) -> (f64, f64),
) -> Option<Vec<Vec<Span<'a>>>> {
    let end = rows.iter().copied().find(|cut| cut.width > 2. * SECTION_GAP);
    let mut sections = split(region, end.as_slice(), down);
    let top = sections.remove(0);
    let mut parts = split(&top, &cuts(&top, &across, LETTERHEAD_GAP), &across);
    let [one, other] = <&[_; 2]>::try_from(&parts[..]).ok()?.each_ref().map(|part| blocks::lines(part.iter()));
    let is_block = |own: &[&Span<'_>], other: &[&Span<'_>]| {
        own.iter().filter(|span| !span.is_number && span.cell.is_none()).count() >= MIN_LINES
            && !blocks::line_up(own, other)
    };
    (is_block(&one, &other) && is_block(&other, &one)).then(|| {
        parts.extend(sections);
        parts
    })
}

/// Parts columns of prose from the headings and tables that reach across their gutter, which is sought in these `percents` of the width.
fn around_columns<'a>(region: &[Span<'a>], rows: &[Cut], percents: Range<u8>) -> Option<Vec<Vec<Span<'a>>>> {
    let area = bounds(region.iter()).filter(|_| region.len() > rows.len() + MIN_LINES)?;
    let covering =
        |spans: &[Span<'_>], x: f64| spans.iter().filter(|span| (span.area.x0..span.area.x1).contains(&x)).count();
    let candidates = percents.map(|percent| area.x0 + area.width() * f64::from(percent) / 100.);
    let emptiest = candidates.min_by_key(|x| covering(region, *x))?;
    let is_open: Vec<_> = split(region, rows, down).iter().map(|row| covering(row, emptiest) == 0).collect();
    let borders = rows.iter().zip(is_open.array_windows()).filter(|(_, [above, below])| above != below);
    let borders: Vec<_> = borders.map(|(cut, _)| *cut).collect();
    if borders.is_empty() || borders.iter().any(|cut| cut.paragraphs >= 2) {
        return None;
    }
    let has_columns = |section: &Vec<Span<'_>>| {
        let across = |span: &Span<'_>| (span.area.x0, span.area.x1);
        let columns = cuts(section, across, MIN_GUTTER);
        gutter(&columns, split(section, &columns, across)).is_some_and(|cut| cut.cost > 1 + TEAR)
    };
    Some(split(region, &borders, down)).filter(|sections| sections.iter().any(has_columns))
}

/// Returns the cuts next to a block and along ruling lines. Others could tear up the rows of the text beside it.
fn borders_beside(block: Rect, columns: &[Cut], rules: &Rules, sign: f64) -> Vec<Cut> {
    let next = part_of(columns, sign * block.center().x);
    let is_border = |(index, cut): &(usize, &Cut)| {
        let [one, other] = [sign * cut.start, sign * cut.position];
        [*index, index + 1].contains(&next) || rules.separate(one.min(other), one.max(other), block.center().y)
    };
    columns.iter().enumerate().filter(is_border).map(|(_, cut)| *cut).collect()
}

/// Whether both halves of a region are ruled across their own width, and no line connects them.
fn are_panels(halves: &[Vec<Span<'_>>], rules: &Rules) -> bool {
    let [Some(one), Some(other)] = [0, 1].map(|index| bounds(halves[index].iter())) else { return false };
    let is_panel = |own: Rect, other: Rect| {
        own.width() > (2. * MIN_PROSE_WIDTH * halves[0][0].typical.size).max(SIMILAR * other.width())
            && rules.crossing(own).filter(|(left, right)| right - left > SIMILAR * own.width()).count() > 1
            && rules.crossing(own).all(|(left, right)| right < other.x0 || left > other.x1)
    };
    is_panel(one, other) && is_panel(other, one)
}

/// Recognizes a row of a table in which short cells are centred beside wrapped ones.
fn cell_borders(rows: &[Cut], columns: &[Cut], cells: &[Vec<Span<'_>>]) -> Option<Vec<Cut>> {
    let middle = bounds(cells.iter().flatten())?.center().y;
    let is_centred = |cell: &Vec<Span<'_>>| {
        cell.len() == 1 && (cell[0].area.center().y - middle).abs() < MIN_ROW_GAP * cell[0].typical.size
    };
    if 2 * cells.iter().filter(|cell| is_centred(cell)).count() < cells.len()
        || rows.iter().any(|cut| cut.width > SECTION_GAP)
    {
        return None;
    }
    Some(
        columns
            .iter()
            .zip(cells.windows(2))
            .filter(|(_, pair)| pair.iter().any(is_centred))
            .map(|(cut, _)| *cut)
            .collect(),
    )
}

/// Finds the cut after the first of several equally wide columns of prose.
fn gutter(cuts: &[Cut], mut columns: Vec<Vec<Span<'_>>>) -> Option<Cut> {
    let longest = columns.iter().map(Vec::len).max()?;
    // The others hold bullets and notes in the margin.
    let is_long = |column: &[Span<'_>]| {
        3 * column.iter().filter(|span| span.is_number || span.glyphs.len() > 2).count() > longest
    };
    let mut long = columns.iter_mut().enumerate().filter(|(_, column)| is_long(column)).peekable();
    let (index, first) = long.next()?;
    long.peek()?;
    let width = prose_width(first)?;
    let is_similar = |other: f64| width.min(other) > SIMILAR * width.max(other);
    long.all(|(_, column)| prose_width(column).is_some_and(is_similar)).then(|| cuts[index])
}

/// A column is prose if many of its lines are full and break off within a sentence.
fn prose_width(column: &mut [Span<'_>]) -> Option<f64> {
    column.sort_by(|one, other| one.area.y1.total_cmp(&other.area.y1));
    let width = column.iter().map(|span| span.area.width()).fold(0., f64::max);
    let lines: Vec<_> = column.iter().filter(|span| span.area.width() > MAX_INDENT * span.typical.size).collect();
    let wraps = |[one, next]: &&[&Span<'_>; 2]| one.area.width() > SIMILAR * width && one.wraps_into(next);
    let wrapped = lines.array_windows().filter(wraps).count();
    (wrapped >= MIN_LINES.max(lines.len() / 5) && width > 1.5 * MIN_PROSE_WIDTH * lines[0].typical.size)
        .then_some(width)
}

/// Raises the cost of cuts that part values from their labels, and lowers it between blocks whose lines do not match up.
fn weigh_alignment(cuts: &mut [Cut], rows: &[Cut], region: &[Span<'_>], across: impl Fn(&Span<'_>) -> (f64, f64)) {
    if cuts.is_empty() {
        return;
    }
    let mut torn = vec![0_usize; cuts.len()];
    let mut lines = Vec::new();
    let mut spans: Vec<_> = region.iter().collect();
    spans.sort_by(|one, other| one.area.y1.total_cmp(&other.area.y1));
    for line in spans.chunk_by_mut(|one, next| next.area.y1 - one.area.y1 < 0.2 * one.typical.size) {
        line.sort_by(|one, other| across(one).0.total_cmp(&across(other).0));
        lines.push(across(line[0]).0..across(line[line.len() - 1]).0);
        for (index, [one, next]) in line.array_windows().enumerate() {
            let is_short = |span: &Span<'_>| span.area.width() < 2. * MIN_PROSE_WIDTH * span.typical.size;
            let is_amount = next.is_number && line.get(index + 2).is_none_or(|span| span.is_number);
            let is_value = is_short(one)
                && is_short(next)
                && (is_amount || one.ends_with(&[':', '：']) && !next.ends_with(&[':', '：']));
            let is_item = index == 0 && one.is_number && across(next).0 - across(one).0 < MAX_INDENT * one.typical.size;
            if is_value || is_item {
                torn[part_of(cuts, across(one).0)..part_of(cuts, across(next).0)]
                    .iter_mut()
                    .for_each(|count| *count += 1);
            }
        }
    }
    let has_sections = rows.iter().any(|cut| cut.width > SECTION_GAP);
    let clear_rows = rows.iter().filter(|cut| cut.width >= MIN_ROW_GAP).count();
    let in_tables: Vec<_> = cuts.iter().filter(|cut| cut.cost > MIN_LINES).map(|cut| cut.position).collect();
    let is_between_tables = |cut: &Cut| {
        cut.cost <= 1 && matches!(in_tables[..], [first, .., last] if (first..last).contains(&cut.position))
    };
    for (cut, count) in cuts.iter_mut().zip(torn).filter(|(cut, _)| !is_between_tables(cut)) {
        let before = lines.iter().filter(|line| line.start < cut.position).count();
        let after = lines.iter().filter(|line| line.end >= cut.position).count();
        let shared = (before + after).saturating_sub(lines.len());
        let fewer = before.min(after);
        let is_staggered = fewer >= MIN_LINES && 2 * shared <= fewer;
        if (count > 1 || has_sections) && 2 * count >= fewer {
            cut.cost += TEAR * count;
        } else if is_staggered && shared > 0 && !has_sections && cut.cost <= 1 && cut.width > PANEL_GAP {
            cut.cost = 0;
        } else if is_staggered && clear_rows + 1 < fewer && cut.width > SECTION_GAP {
            cut.cost = cut.cost.min(2);
        }
    }
}

/// Recognizes the legend of a chart, whose few lines stand beside the middle of an axis and do not match its numbers.
fn has_legend(parts: &[Vec<Span<'_>>]) -> bool {
    let [chart, .., legend] = parts else { return false };
    let axis = blocks::lines(chart.iter().filter(|span| span.is_number));
    let legend = blocks::lines(legend.iter());
    let ([top, .., bottom], [first, .., last]) = (&axis[..], &legend[..]) else { return false };
    axis.len() > 2 * legend.len()
        && top.area.y1 < first.area.y0
        && last.area.y1 < bottom.area.y0
        && !blocks::line_up(&legend, &axis)
}

/// Spreadsheets and forms can draw a table by columns. It shows in a column that has one number in nearly every row.
fn is_table(rows: &[Cut], columns: &[Vec<Span<'_>>]) -> bool {
    let count = rows.len() + 1;
    let has_numbers = |column: &Vec<Span<'_>>| {
        column.len() <= count && 3 * column.iter().filter(|span| span.is_number).count() >= 2 * count
    };
    2 * rows.iter().filter(|cut| cut.paragraphs >= 2).count() < rows.len() && columns.iter().any(has_numbers)
}

fn cuts(region: &[Span<'_>], extent: impl Fn(&Span<'_>) -> (f64, f64), min_width: f64) -> Vec<Cut> {
    let mut extents: Vec<_> = region.iter().map(|span| (extent(span), span.typical.size)).collect();
    extents.sort_by(|one, other| one.0.0.total_cmp(&other.0.0));
    let mut cuts = Vec::new();
    let mut reached = f64::MIN;
    for [((start, end), before), ((position, _), size)] in extents.array_windows() {
        reached = reached.max(*start).max(*end);
        if *position > reached + min_width * size {
            cuts.push(Cut {
                start: reached,
                position: *position,
                width: (position - reached) / size.min(*before),
                cost: 0,
                paragraphs: 0,
            });
        }
    }
    for [one, next] in region.array_windows().filter(|[_, next]| !next.typical.is_filled_in) {
        let [from, to] = [one, next].map(|span| part_of(&cuts, extent(span).0));
        for cut in &mut cuts[from.min(to)..from.max(to)] {
            cut.cost += 1;
            cut.paragraphs += usize::from(one.flows_into(next));
        }
    }
    cuts
}

/// Returns all cuts that cost at most one crossing, or else the widest of the cheapest.
fn best(mut cuts: Vec<Cut>) -> Vec<Cut> {
    match cuts.iter().min_by(|one, other| one.cost.cmp(&other.cost).then(other.width.total_cmp(&one.width))) {
        Some(cut) if cut.cost > 1 => vec![*cut],
        _ => {
            cuts.retain(|cut| cut.cost <= 1);
            cuts
        }
    }
}

fn split<'a>(region: &[Span<'a>], cuts: &[Cut], extent: impl Fn(&Span<'_>) -> (f64, f64)) -> Vec<Vec<Span<'a>>> {
    let mut parts = vec![Vec::new(); cuts.len() + 1];
    for span in region {
        parts[part_of(cuts, extent(span).0)].push(*span);
    }
    parts
}

fn part_of(cuts: &[Cut], position: f64) -> usize {
    cuts.partition_point(|cut| cut.position <= position)
}
