"""Drill reports as one static HTML page, without scripts or external resources."""

from infctl.view.drill.html.page import page

__all__ = ["page"]
