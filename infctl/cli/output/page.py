"""Prints a `describe` page, word-wrapped on a terminal and unwrapped in a pipe."""

from infctl.cli import io
from infctl.view.describe.page import Page
from infctl.view.describe.render import page_lines


def print_page(page: Page) -> None:
    for line in page_lines(page, io.width()):
        io.out("".join(io.paint(text, style) if style else text for text, style in line))
