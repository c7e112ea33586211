//! Collects the horizontal and vertical lines of a page, and finds the boxes and cells that they enclose.

use hayro_syntax::content::ops::TypedInstruction as Op;
use hayro_syntax::object::Number;
use kurbo::{Affine, Point, Rect};

/// Lines count as touching within this many points, and a filled shape that is thinner counts as a line.
pub const TOLERANCE: f64 = 2.5;
/// A page with more is a map or a drawing, whose lines say nothing about its text.
const MAX_STROKES: usize = 50_000;
const MAX_RULES: usize = 1000;

/// Follows the operators that draw paths.
#[derive(Default)]
pub struct Pen {
    start: Point,
    position: Point,
    /// The sides of the current path, and the bounds of each of its shapes.
    sides: Vec<Rect>,
    shapes: Vec<Rect>,
    pub strokes: Vec<Rect>,
}

impl Pen {
    pub fn run(&mut self, op: &Op<'_, '_>, transform: Affine) {
        if self.strokes.len().max(self.sides.len()).max(self.shapes.len()) > MAX_STROKES {
            return;
        }
        let point = |x: Number, y: Number| transform * Point::new(x.as_f64(), y.as_f64());
        match op {
            Op::MoveTo(op) => self.move_to(point(op.0, op.1)),
            Op::LineTo(op) => self.line_to(point(op.0, op.1)),
            Op::CubicTo(op) => self.curve_to(point(op.0, op.1), point(op.4, op.5)),
            Op::CubicStartTo(op) => self.curve_to(point(op.0, op.1), point(op.2, op.3)),
            Op::CubicEndTo(op) => self.curve_to(point(op.0, op.1), point(op.2, op.3)),
            Op::ClosePath(_) => self.line_to(self.start),
            Op::RectPath(op) => {
                let [x, y, width, height] = [op.0, op.1, op.2, op.3].map(|number| number.as_f64());
                self.move_to(point(op.0, op.1));
                for corner in [(x + width, y), (x + width, y + height), (x, y + height), (x, y)] {
                    self.line_to(transform * Point::from(corner));
                }
            }
            Op::StrokePath(_) | Op::FillAndStrokeNonZero(_) | Op::FillAndStrokeEvenOdd(_) => self.stroke(),
            Op::CloseAndStrokePath(_) | Op::CloseFillAndStrokeNonZero(_) | Op::CloseFillAndStrokeEvenOdd(_) => {
                self.line_to(self.start);
                self.stroke();
            }
            Op::FillPathNonZero(_) | Op::FillPathNonZeroCompatibility(_) | Op::FillPathEvenOdd(_) => {
                std::mem::swap(&mut self.sides, &mut self.shapes);
                self.stroke();
            }
            Op::EndPath(_) => {
                self.sides.clear();
                self.shapes.clear();
            }
            _ => {}
        }
    }

    fn move_to(&mut self, point: Point) {
        self.start = point;
        self.position = point;
        self.shapes.push(Rect::from_points(point, point));
    }

    fn line_to(&mut self, point: Point) {
        self.sides.push(Rect::from_points(self.position, point));
        self.position = point;
        if let Some(shape) = self.shapes.last_mut() {
            *shape = shape.union_pt(point);
        }
    }

    /// A rounded corner counts as a square one.
    fn curve_to(&mut self, control: Point, end: Point) {
        if control.y == self.position.y {
            self.line_to(Point::new(end.x, control.y));
        } else if control.x == self.position.x {
            self.line_to(Point::new(control.x, end.y));
        }
        self.line_to(end);
    }

    fn stroke(&mut self) {
        let is_line = |side: &Rect| (side.width() < TOLERANCE) != (side.height() < TOLERANCE);
        self.strokes.extend(self.sides.drain(..).filter(is_line));
        self.shapes.clear();
    }
}

#[derive(Clone, Copy)]
struct Rule {
    position: f64,
    start: f64,
    end: f64,
}

impl Rule {
    fn reaches(&self, place: f64) -> bool {
        (self.start - TOLERANCE..self.end + TOLERANCE).contains(&place)
    }
}

/// A box on its own is a table of one cell.
#[derive(Clone, Copy, PartialEq)]
pub struct Cell {
    pub area: Rect,
    pub row: Rect,
    pub table: Rect,
}

/// Both lists are sorted by position.
#[derive(Default)]
pub struct Rules {
    horizontal: Vec<Rule>,
    vertical: Vec<Rule>,
}

impl Rules {
    /// Uses the coordinates of the glyphs that run in this direction.
    pub fn new(strokes: &[Rect], degrees: u16) -> Self {
        if !degrees.is_multiple_of(90) || strokes.len() > MAX_STROKES {
            return Self::default();
        }
        let turn = Affine::rotate(-f64::from(degrees).to_radians());
        let mut horizontal = Vec::new();
        let mut vertical = Vec::new();
        for line in strokes.iter().map(|stroke| turn.transform_rect_bbox(*stroke)) {
            if line.width() > line.height() {
                horizontal.push(Rule { position: line.center().y, start: line.x0, end: line.x1 });
            } else {
                vertical.push(Rule { position: line.center().x, start: line.y0, end: line.y1 });
            }
        }
        Self { horizontal: joined(horizontal), vertical: joined(vertical) }
    }

    /// Whether a vertical line runs between two places at the height `y`.
    pub fn separate(&self, left: f64, right: f64, y: f64) -> bool {
        between(&self.vertical, left, right).any(|rule| rule.reaches(y))
    }

    /// Returns the left and right ends of the horizontal lines that enter an area.
    pub fn crossing(&self, area: Rect) -> impl Iterator<Item = (f64, f64)> {
        between(&self.horizontal, area.y0, area.y1)
            .filter(move |rule| rule.start < area.x1 && rule.end > area.x0)
            .map(|rule| (rule.start, rule.end))
    }

    /// One side may be open, as it is in a table without a frame.
    pub fn cell_at(&self, point: Point) -> Option<Cell> {
        let (left, right) = around(&self.vertical, point.x, |rule| rule.reaches(point.y));
        [(left, right), (left, None), (None, right)].into_iter().find_map(|(left, right)| {
            let sides = [left.or(right)?, right.or(left)?];
            let (top, bottom) = around(&self.horizontal, point.y, |rule| {
                rule.reaches(point.x)
                    && sides.iter().all(|side| rule.reaches(side.position) && side.reaches(rule.position))
            });
            let (top, bottom) = top.zip(bottom)?;
            let row = Rect::new(top.start.max(bottom.start), top.position, top.end.min(bottom.end), bottom.position);
            let x0 = left.map_or(row.x0, |rule| rule.position);
            let x1 = right.map_or(row.x1, |rule| rule.position);
            let table = Rect { y0: sides[0].start.max(sides[1].start), y1: sides[0].end.min(sides[1].end), ..row };
            Some(Cell { area: Rect { x0, x1, ..row }, row, table })
        })
    }
}

/// Most programs draw the border of each cell separately.
fn joined(mut pieces: Vec<Rule>) -> Vec<Rule> {
    pieces.sort_by(|one, other| one.position.total_cmp(&other.position));
    for line in pieces.chunk_by_mut(|one, next| next.position - one.position < TOLERANCE / 2.) {
        let position = line[line.len() / 2].position;
        line.iter_mut().for_each(|piece| piece.position = position);
        line.sort_by(|one, other| one.start.total_cmp(&other.start));
    }
    pieces.dedup_by(|next, one| {
        let continues = one.position == next.position && one.reaches(next.start);
        if continues {
            one.end = one.end.max(next.end);
        }
        continues
    });
    if pieces.len() > MAX_RULES { Vec::new() } else { pieces }
}

fn between(rules: &[Rule], from: f64, to: f64) -> impl Iterator<Item = &Rule> {
    rules[rules.partition_point(|rule| rule.position < from)..].iter().take_while(move |rule| rule.position <= to)
}

/// Returns the nearest fitting rule on each side of a position.
fn around(rules: &[Rule], position: f64, fits: impl Fn(&Rule) -> bool) -> (Option<Rule>, Option<Rule>) {
    let (before, after) = rules.split_at(rules.partition_point(|rule| rule.position < position));
    (before.iter().copied().rfind(&fits), after.iter().copied().find(&fits))
}
