"""Golden screenshots of the dashboard. Most of them appear in the docs."""

from pathlib import Path
from typing import Any

import pytest

from tests.tui.driver import dashboard
from tests.tui.fake_cluster import FakeFeed
from tests.tui.fake_history import FakeHistory
from tests.tui.screenshots import compare, picture

DOCS = Path(__file__).parents[2] / "docs" / "pictures"
GOLDEN = Path(__file__).parent / "golden"
SMALL = (80, 24)
MEDIUM = (126, 38)
LARGE = (200, 60)


@pytest.mark.parametrize(
    ("name", "keys", "settings"),
    [
        ("overview", ("down",), {"size": MEDIUM}),
        ("light", ("down", "m"), {"light": True}),
        ("request", ("down", "m", "enter", "enter"), {}),
        ("keys", ("0",), {"size": (126, 10)}),
        ("nodes", ("2",), {}),
        ("gpus", ("4",), {}),
        ("streams", ("5",), {}),
        ("gateways", ("6",), {}),
        ("events", ("7",), {}),
        ("group", ("3", "down", "enter"), {}),
        ("why", ("3", "down", "down", "x"), {}),
        ("dialog", ("3", "space", "space", "ctrl+r"), {}),
    ],
)
async def test_with_colours(
    name: str, keys: tuple[str, ...], settings: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("infctl.tui.dialog.plans", lambda *_: [])  # a dry run needs a real cluster
    async with dashboard(history=FakeHistory(), **settings) as driver:
        await driver.press(*keys)
        compare(picture(driver.app, name, light=name == "light"), DOCS / f"{name}.svg")


async def test_etcd_outage_with_colours() -> None:
    feed = FakeFeed()
    async with dashboard(feed) as driver:
        feed.queue_update(age=64.0, away="connection refused")
        await driver.until("etcd is unreachable")
        await driver.press("3")
        compare(picture(driver.app, "lost-store"), DOCS / "lost-store.svg")


async def test_without_colours(monkeypatch: pytest.MonkeyPatch) -> None:
    """States are words, and the chosen row is marked."""
    monkeypatch.setenv("NO_COLOR", "1")
    async with dashboard(view="load") as driver:
        svg = picture(driver.app, "no-color")
        compare(svg, GOLDEN / "no-color.svg")
        assert "> llama-a" in driver.app.text and "Draining" in driver.app.text


@pytest.mark.parametrize(
    ("name", "size", "keys", "settings"),
    [
        ("large-overview", LARGE, ("g",), {}),
        ("ascii-plots", SMALL, (), {"plain": True, "history": FakeHistory()}),
        ("large-streams", LARGE, ("5", "w"), {}),
        ("large-gpus", LARGE, ("4",), {}),
        ("gateways", SMALL, ("6",), {}),
        ("events", SMALL, ("7",), {}),
        ("ascii", SMALL, ("3", "enter", "end"), {"plain": True}),
    ],
)
async def test_as_text(name: str, size: tuple[int, int], keys: tuple[str, ...], settings: dict[str, Any]) -> None:
    async with dashboard(size=size, **settings) as driver:
        text = await driver.press(*keys)
        assert not settings or text.isascii()
        compare("\n".join(line.rstrip() for line in text.splitlines()) + "\n", GOLDEN / f"{name}.txt")
