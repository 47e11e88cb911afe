"""Screenshots of the dashboard, for golden tests and the docs."""

import html
import os
import re
from pathlib import Path

import rich.console
import textual
from rich.terminal_theme import DEFAULT_TERMINAL_THEME
from textual.app import App

_FONTS = re.compile(r"\s*@font-face \{[^}]*\}")
_ID = re.compile(r"terminal-\d+")
_TEXT = re.compile(r"<text [^>]*>([^<]*)</text>")
_PLOT = re.compile(
    r'x="(?P<x>[\d.]+)" (?P<y>y="[\d.]+") textLength="(?P<length>[\d.]+)" (?P<clip>[^>]*)>(?P<text>[^<]*[⠁-⣿][^<]*)<'
)


def picture(app: App[str], name: str, *, light: bool = False) -> str:
    """The screen as SVG, in the colours of a terminal that is dark or light. `name` keeps its styles to itself where
    several are on one page; nothing is loaded from anywhere.
    """
    before = rich.console.SVG_EXPORT_THEME
    try:
        if light:
            rich.console.SVG_EXPORT_THEME = DEFAULT_TERMINAL_THEME
        svg = app.export_screenshot(title="infctl dashboard", simplify=True)
    finally:
        rich.console.SVG_EXPORT_THEME = before
    svg = _ID.sub(name, _FONTS.sub("", svg)).replace("Generated with Rich", f"Textual {textual.__version__}, Rich")
    svg = _PLOT.sub(_place_characters, svg)
    return "\n".join(line.rstrip() for line in svg.splitlines() if line.strip()) + "\n"


def _place_characters(match: re.Match[str]) -> str:
    """Put each character in its cell, because browsers take Braille from a font with other widths."""
    count = len(html.unescape(match["text"]))
    positions = " ".join(f"{float(match['x']) + n * float(match['length']) / count:.0f}" for n in range(count))
    return f'x="{positions}" {match["y"]} {match["clip"]}>{match["text"]}<'


def _extract_text(svg: str) -> str:
    return html.unescape("".join(_TEXT.findall(svg)))


def compare(actual: str, path: Path) -> None:
    """With INFCTL_UPDATE_GOLDEN the file is written instead. Another Textual has other shades: then words count."""
    if os.environ.get("INFCTL_UPDATE_GOLDEN"):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(actual)
        return
    expected = path.read_text()
    if path.suffix == ".svg" and f"Textual {textual.__version__}," not in expected:
        actual = _extract_text(actual)
        expected = _extract_text(expected)
    assert actual == expected, f"{path.name} is another picture now; INFCTL_UPDATE_GOLDEN=1 writes it anew"
