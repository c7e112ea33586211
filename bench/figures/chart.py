"""Draws groups of horizontal bars as SVG. The same numbers always give the same text, so a test can compare it with the file."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from html import escape

from .curves import Spread

WIDTH, MARGIN = 840, 24
LABELS_WIDTH, PANEL_GAP = 190, 40
TOP, ROW_HEIGHT, BAR_HEIGHT = 128, 48, 12
MAX_TICKS = 5
PAPER, INK, FAINT_INK, GRID = "#ffffff", "#1f2328", "#59636e", "#d1d9e0"
"""The chart brings its own background, because an image cannot know whether the page around it is light or dark."""


@dataclass(frozen=True)
class Panel:
    """It has its own scale, which begins at 0."""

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


def _ticks(largest: float) -> range:
    """Returns round numbers from 0 to at least `largest`."""
    steps = (digit * 10**power for power in range(12) for digit in (1, 2, 3, 5))
    step = next(step for step in steps if step * MAX_TICKS >= largest)
    return range(0, max(1, math.ceil(largest / step)) * step + 1, step)


def _row_middle(row: int) -> float:
    return TOP + (row + 0.5) * ROW_HEIGHT


@dataclass(frozen=True)
class Chart:
    title: str
    subtitle: str
    unit: str
    series: dict[str, str]
    """The color of each."""
    panels: Sequence[Panel]

    @property
    def _labels(self) -> list[str]:
        return list(dict.fromkeys(label for panel in self.panels for label in panel.rows))

    @property
    def _bottom(self) -> int:
        return TOP + len(self._labels) * ROW_HEIGHT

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
        pitch = (WIDTH - MARGIN - LABELS_WIDTH) / len(self.panels)
        for number, panel in enumerate(self.panels):
            lines += self._panel(panel, MARGIN + LABELS_WIDTH + number * pitch, pitch - PANEL_GAP)
        return "\n".join([*lines, "</svg>\n"])

    def _captions(self) -> Iterator[str]:
        yield _text(MARGIN, 36, self.title, 'font-size="18" font-weight="bold"')
        yield _text(MARGIN, 58, self.subtitle, f'fill="{FAINT_INK}"')
        for number, (name, color) in enumerate(self.series.items()):
            x = MARGIN + 110 * number
            yield _bar(x, 76, BAR_HEIGHT, color, name)
            yield _text(x + BAR_HEIGHT + 6, 87, name)
        for row, label in enumerate(self._labels):
            yield _text(MARGIN + LABELS_WIDTH - 10, _row_middle(row) + 5, label, 'text-anchor="end"')

    def _panel(self, panel: Panel, left: float, width: float) -> Iterator[str]:
        ticks = _ticks(max(max(bar.values) for bars in panel.rows.values() for bar in bars.values()))
        scale = width / ticks[-1]
        yield _text(left, TOP - 10, panel.title, 'font-weight="bold"')
        for tick in ticks:
            x = left + tick * scale
            label = f"{tick} {self.unit}" if tick == ticks[-1] else str(tick)
            yield f'<path d="M{x:.1f} {TOP}V{self._bottom}" stroke="{GRID}"/>'
            yield _text(x, self._bottom + 18, label, f'text-anchor="middle" font-size="12" fill="{FAINT_INK}"')
        for label, bars in panel.rows.items():
            top = _row_middle(self._labels.index(label)) - len(bars) * BAR_HEIGHT / 2
            for number, (name, bar) in enumerate(bars.items()):
                y = top + number * BAR_HEIGHT
                title = f"{panel.title}, {label}, {name}: {bar.show('{:.0f}'.format)} {self.unit}"
                yield _bar(left, y, bar.mean * scale, self.series[name], title)
                if len(bar.values) > 1:
                    yield _whisker(left + min(bar.values) * scale, left + max(bar.values) * scale, y + BAR_HEIGHT / 2)
