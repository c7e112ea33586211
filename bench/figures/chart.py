"""Draws groups of horizontal bars as SVG. The same numbers always give the same text, so a test can compare it with the file."""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from html import escape
from statistics import mean

from .curves import Spread

WIDTH = 840
MARGIN = 24
LETTER_WIDTH = 7
VALUES_WIDTH = 44
PANEL_GAP = 50
BAR_HEIGHT = 12
ROW_GAP = 14
TICK_WIDTH = 36
MAX_TICKS = 7
WHISKER_REACH = 2
"""A whisker can extend the axis to this multiple of the longest bar. A longer one is cut, or all bars would look alike."""
PAPER, INK, FAINT_INK, GRID = "#ffffff", "#1f2328", "#59636e", "#d1d9e0"
"""The chart brings its own background, because an image cannot know whether the page around it is light or dark."""
GREY, ORANGE, BLUE = "#c4ccd4", "#e08a1e", "#3d7fd6"
"""In every chart, blue is KVKeep, orange a peer, and grey no store or another reference.

They also differ in brightness, for readers who cannot tell hues apart.
"""


@dataclass(frozen=True)
class Panel:
    """Its scale begins at 0."""

    title: str
    rows: dict[str, dict[str, Spread]]
    """The bars of each row, by its label and their series."""


def _text(x: float, y: float, text: str, style: str = "") -> str:
    return f'<text x="{x:.1f}" y="{y:.1f}"{style and " "}{style}>{escape(text, quote=False)}</text>'


def _bar(x: float, y: float, width: float, color: str, title: str) -> str:
    shape = f'x="{x:.1f}" y="{y:.1f}" width="{width:.1f}" height="{BAR_HEIGHT}" fill="{color}"'
    return f"<rect {shape}><title>{escape(title, quote=False)}</title></rect>"


def _whisker(start: float, end: float, y: float) -> str:
    return f'<path d="M{start:.1f} {y - 3:.1f}v6m0 -3H{end:.1f}m0 -3v6" fill="none" stroke="{INK}"/>'


def _cut_whisker(start: float, end: float, y: float) -> str:
    """It ends in an arrow."""
    shape = f"M{start:.1f} {y - 3:.1f}v6m0 -3H{end:.1f}m-6 -4l6 4l-6 4"
    return f'<path class="cut" d="{shape}" fill="none" stroke="{INK}"/>'


def _ticks(largest: float, width: float) -> list[float]:
    """Returns round numbers from 0 to at least `largest`."""
    steps = (digit * 10**power for power in range(-1, 12) for digit in (1, 2, 5))
    step = next(step for step in steps if step * min(MAX_TICKS, width // TICK_WIDTH) >= largest)
    return [number * step for number in range(max(1, math.ceil(largest / step)) + 1)]


@dataclass(frozen=True)
class Chart:
    title: str
    subtitle: str
    unit: str
    series: dict[str, str]
    """The color of each."""
    panels: Sequence[Panel]
    digits: int = 0
    average: Callable[[list[float]], float] = mean
    """It gives a bar its length, and a whisker shows the range of the values."""
    baseline: float = 0
    """A dashed line marks this value, unless it is 0."""
    has_one_scale: bool = False
    """Otherwise each panel has its own."""

    @property
    def _labels(self) -> list[str]:
        return list(dict.fromkeys(label for panel in self.panels for label in panel.rows))

    @property
    def _left(self) -> int:
        return 2 * MARGIN + VALUES_WIDTH + LETTER_WIDTH * max(map(len, self._labels))

    @property
    def _top(self) -> int:
        legend = 26 if len(self.series) > 1 else 0
        titles = 26 if self.panels[0].title else 0
        return 76 + legend + titles

    @property
    def _row_height(self) -> int:
        counts = (len(bars) for panel in self.panels for bars in panel.rows.values())
        return max([1, *counts]) * BAR_HEIGHT + ROW_GAP

    @property
    def _bottom(self) -> int:
        return self._top + len(self._labels) * self._row_height

    def _middle(self, label: str) -> float:
        return self._top + (self._labels.index(label) + 0.5) * self._row_height

    def svg(self) -> str:
        height = self._bottom + 40
        size = f'width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}"'
        font = f'font-family="Helvetica, Arial, \'DejaVu Sans\', sans-serif" font-size="14" fill="{INK}"'
        lines = [
            f'<svg xmlns="http://www.w3.org/2000/svg" role="img" {size} {font}>',
            f"<title>{escape(self.title, quote=False)}</title>",
            f'<rect x="0.5" y="0.5" width="{WIDTH - 1}" height="{height - 1}" rx="8" fill="{PAPER}" stroke="{GRID}"/>',
            *self._captions(),
        ]
        pitch = (WIDTH - self._left) / len(self.panels)
        for number, panel in enumerate(self.panels):
            lines += self._panel(panel, self._left + number * pitch, pitch - PANEL_GAP)
        return "\n".join([*lines, "</svg>\n"])

    def _captions(self) -> Iterator[str]:
        yield _text(MARGIN, 36, self.title, 'font-size="18" font-weight="bold"')
        yield _text(MARGIN, 58, self.subtitle, f'fill="{FAINT_INK}"')
        if len(self.series) > 1:
            for number, (name, color) in enumerate(self.series.items()):
                x = MARGIN + 125 * number
                yield _bar(x, 76, BAR_HEIGHT, color, name)
                yield _text(x + BAR_HEIGHT + 6, 87, name)
        for label in self._labels:
            yield _text(self._left - VALUES_WIDTH, self._middle(label) + 5, label, 'text-anchor="end"')

    def _reach(self, panel: Panel) -> float:
        """Returns the largest value that the panel's axis must show."""
        panels = self.panels if self.has_one_scale else [panel]
        spreads = [bar.values for each in panels for bars in each.rows.values() for bar in bars.values()]
        longest = max([self.baseline, *map(self.average, spreads)])
        return max([longest, *(most for most in map(max, spreads) if most <= WHISKER_REACH * longest)])

    def _panel(self, panel: Panel, left: float, width: float) -> Iterator[str]:
        ticks = _ticks(self._reach(panel), width)
        scale = width / ticks[-1]
        if panel.title:
            yield _text(left, self._top - 10, panel.title, 'font-weight="bold"')
        for tick in ticks:
            x = left + tick * scale
            label = f"{tick:g} {self.unit}" if tick == ticks[-1] else f"{tick:g}"
            yield f'<path d="M{x:.1f} {self._top}V{self._bottom}" stroke="{GRID}"/>'
            anchor = 'dx="-6"' if tick == ticks[-1] else 'text-anchor="middle"'
            yield _text(x, self._bottom + 18, label, f'{anchor} font-size="12" fill="{FAINT_INK}"')
        if self.baseline:
            x = left + self.baseline * scale
            yield f'<path d="M{x:.1f} {self._top}V{self._bottom}" stroke="{INK}" stroke-dasharray="4 3"/>'
        for label in self._labels:
            yield from self._row(panel, label, left, scale, ticks[-1])

    def _row(self, panel: Panel, label: str, left: float, scale: float, limit: float) -> Iterator[str]:
        bars = panel.rows.get(label, {})
        if not bars:
            yield _text(left + 6, self._middle(label) + 4, "not measured", 'font-size="11"')
        for number, (name, bar) in enumerate(bars.items()):
            y = self._middle(label) + (number - len(bars) / 2) * BAR_HEIGHT
            value = self.average(bar.values)
            least = min(bar.values)
            most = max(bar.values)
            shown = f"{value:.{self.digits}f}"
            extremes = f" ({least:.{self.digits}f} to {most:.{self.digits}f})" if len(bar.values) > 1 else ""
            subject = ", ".join(filter(None, (panel.title, label, name)))
            yield _bar(left, y, value * scale, self.series[name], f"{subject}: {shown}{extremes} {self.unit}")
            if most > limit:
                end = left + limit * scale
                yield _cut_whisker(left + least * scale, end, y + BAR_HEIGHT / 2)
                yield _text(end + 4, y + BAR_HEIGHT - 2, f"{most:.{self.digits}f}", 'class="cut" font-size="11"')
            elif extremes:
                yield _whisker(left + least * scale, left + most * scale, y + BAR_HEIGHT / 2)
            yield _text(left - 5, y + BAR_HEIGHT - 2, shown, 'class="value" text-anchor="end" font-size="11"')
