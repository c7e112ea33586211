//! A part of `top`'s page that grows downwards. The page can be higher than the terminal, which shows a window of it.

use kvkeep_input::printable;
use ratatui::buffer::Buffer;
use ratatui::layout::{Position, Rect};
use ratatui::style::{Color, Style, Stylize as _};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Block, Borders, LineGauge, Paragraph, RenderDirection, Sparkline, Widget, Wrap};

use crate::output::aligned;

/// Columns that the names in a table keep, even if numbers are then cut off.
const MIN_NAME: usize = 12;
/// Lines that one text can fill.
const MAX_TEXT_LINES: usize = 100;

/// Lines of one width.
pub struct Pane(Buffer);

impl Pane {
    pub fn new(width: u16) -> Self {
        Self(Buffer::empty(Rect::new(0, 0, width, 0)))
    }

    pub fn width(&self) -> u16 {
        self.0.area.width
    }

    pub fn height(&self) -> u16 {
        self.0.area.height
    }

    /// Adds empty lines, and returns their area.
    fn grow(&mut self, lines: u16) -> Rect {
        let top = self.height();
        self.0.resize(Rect::new(0, 0, self.width(), top.saturating_add(lines)));
        Rect::new(0, top, self.width(), self.height() - top)
    }

    fn add(&mut self, lines: u16, widget: impl Widget) {
        let area = self.grow(lines);
        widget.render(area, &mut self.0);
    }

    /// Begins a section.
    pub fn heading(&mut self, title: &str) {
        self.grow(u16::from(self.height() > 0));
        let title = cut(&format!("{title} "), self.width().into()).bold().not_dim();
        self.add(1, Block::new().borders(Borders::TOP).border_style(Style::new().dim()).title(title));
    }

    /// Adds a text, in as many lines as it needs.
    pub fn text(&mut self, text: &str, style: Style) {
        let text = Span::styled(printable(text), style);
        let top = self.height();
        // Ratatui does not tell how many lines it fills, so the unused ones are removed afterwards.
        let most = (2 * text.width() / usize::from(self.width().max(1)) + 1).min(MAX_TEXT_LINES);
        self.add(most as u16, Paragraph::new(text).wrap(Wrap { trim: true }));
        let is_used = |y: &u16| (0..self.width()).any(|x| self.0[(x, *y)].symbol() != " ");
        let bottom = (top..self.height()).rfind(is_used).map_or(top, |y| y + 1);
        self.0.resize(Rect::new(0, 0, self.width(), bottom));
    }

    /// Adds a name, a text, and a bar that is filled to a percentage.
    pub fn gauge(&mut self, name: &str, percent: f64, text: &str, color: Color) {
        let label = cut(&format!("{:8} {text:25}", cut(name.trim_end(), 8)), self.width().into());
        let gauge = LineGauge::default().ratio((percent / 100.0).clamp(0.0, 1.0)).label(label);
        self.add(
            1,
            gauge.filled_symbol("█").filled_style(color).unfilled_symbol("░").unfilled_style(Style::new().dim()),
        );
    }

    /// Adds a caption, and below it one bar for each value. The newest value is the first one, and stands on the right.
    pub fn bars(&mut self, caption: &str, values: &[Option<u64>], lines: u16, color: Color) {
        self.add(1, Line::from(cut(caption, self.width().into())));
        let area = self.grow(lines);
        // The lowest bar is drawn for zero too, which shows how far the history reaches.
        let highest = values.iter().flatten().max().map_or(1, |highest| u128::from(*highest).max(1));
        let steps = u64::from(lines) * 8;
        let height = |value: u64| 1 + (u128::from(value) * u128::from(steps - 1)).div_ceil(highest) as u64;
        let bars = Sparkline::default().data(values.iter().map(|value| value.map(height))).max(steps);
        bars.direction(RenderDirection::RightToLeft).fg(color).render(area, &mut self.0);
    }

    /// Adds a table with a name and numbers in each row. Long names are shortened, so that the numbers stay visible.
    pub fn table(&mut self, head: &[&str], rows: impl Iterator<Item = Vec<String>>) {
        let mut rows: Vec<Vec<String>> =
            std::iter::once(head.iter().map(|title| (*title).to_owned()).collect()).chain(rows).collect();
        let widest = |column: usize| rows.iter().map(|row| Span::raw(&row[column]).width()).max().unwrap_or_default();
        let numbers: usize = (1..head.len()).map(|column| widest(column) + 2).sum();
        let names = usize::from(self.width()).saturating_sub(numbers).max(MIN_NAME);
        for row in &mut rows {
            row[0] = cut(&row[0], names);
        }
        rows[0][0] = format!("{:names$}", rows[0][0]);
        let table = aligned(rows, &Vec::from_iter(1..head.len()));
        for row in table.lines() {
            let line = Line::from(cut(row, self.width().into()));
            // A long table can repeat its head.
            self.add(1, if table.lines().next() == Some(row) { line.dim() } else { line });
        }
    }

    /// Adds two panes side by side, with the spare columns between them.
    pub fn columns(&mut self, left: &Self, right: &Self) {
        self.grow(u16::from(self.height() > 0));
        let area = self.grow(left.height().max(right.height()));
        left.show(0, area, &mut self.0);
        right.show(0, Rect { x: area.width - right.width(), width: right.width(), ..area }, &mut self.0);
    }

    /// Copies the lines from `first` on into an area.
    pub fn show(&self, first: u16, area: Rect, buffer: &mut Buffer) {
        for to in area.positions() {
            if let Some(cell) = self.0.cell(Position::new(to.x - area.x, (to.y - area.y).saturating_add(first))) {
                buffer[to] = cell.clone();
            }
        }
    }
}

/// Returns a printable text of at most this many columns. It ends with `…` if something is missing.
pub fn cut(text: &str, columns: usize) -> String {
    let mut text = printable(text);
    if Span::raw(&text).width() > columns {
        while text.pop().is_some() && Span::raw(&text).width() >= columns {}
        text.push('…');
    }
    text
}
