"""Runs the dashboard headless and sends it keys."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest
from textual.pilot import Pilot

from infctl.client.connect import ClusterTarget
from infctl.client.query.history import History
from infctl.tui.app import Dashboard
from infctl.tui.feed import Feed
from infctl.tui.settings import Settings
from tests.support.clients.stream_client import until
from tests.tui.fake_cluster import FakeFeed
from tests.tui.fake_history import FakeHistory

NOWHERE = ClusterTarget(endpoints=("127.0.0.1:9",), cluster="prod", origin="context prod")


class Driver:
    """Keys go in, what can be read comes out."""

    def __init__(self, app: Dashboard, pilot: Pilot[str]) -> None:
        self.app = app
        self.pilot = pilot

    async def press(self, *keys: str) -> str:
        """What the screen says when they have been worked off."""
        for key in keys:
            await self.pilot.press(key)
            await self.settle()
        return self.app.text

    async def settle(self) -> None:
        """Wait until every message is handled and the screen is laid out.

        The pilot infers that from the CPU time used, and so stops waiting when a busy machine preempts the process.
        """
        loop = asyncio.get_running_loop()

        async def is_settled() -> bool:
            while loop._ready:  # noqa: ASYNC110
                await asyncio.sleep(0)
            if self.app._exit:
                return True
            if "reading the history" in self.app.text:
                return False
            screen = self.app.screen
            return not (screen._callbacks or screen._layout_required or screen._scroll_required)

        await until(is_settled, 60, "the dashboard is idle", every=0.005)

    async def type(self, text: str) -> str:
        return await self.press(*("space" if c == " " else "slash" if c == "/" else c for c in text))

    async def until(self, expected: str | Callable[[], Any], timeout: float = 60.0, what: str = "") -> Any:
        """Wait until the screen says so; fails with the screen."""
        condition = (lambda: expected in self.app.text) if isinstance(expected, str) else expected
        try:
            return await until(condition, timeout, what or str(expected))
        except AssertionError as error:
            raise AssertionError(f"{error}; the screen says:\n{self.app.text}") from None

    @property
    def rows(self) -> list[str]:
        """The first word of each row that is in sight."""
        from infctl.tui.grid import Grid

        lines = self.app.query_one(Grid).text.splitlines()[1:]
        return [line[2:].split()[0] for line in lines if line.strip()]


@asynccontextmanager
async def dashboard(
    feed: Feed | None = None,
    *,
    size: tuple[int, int] = (80, 24),
    target: ClusterTarget | None = NOWHERE,
    history: FakeHistory | None = None,
    **settings: Any,
) -> AsyncIterator[Driver]:
    """Over the written cluster and its made-up history, unless there is another feed."""
    feed = feed or FakeFeed()
    app = Dashboard(feed, Settings(target=target, **settings))
    answers = history or FakeHistory(())
    with pytest.MonkeyPatch.context() as patch:
        if isinstance(feed, FakeFeed):
            patch.setattr(History, "_ask", lambda asker, route, **query: answers.ask(asker, route, **query))
        async with app.run_test(size=size, notifications=True) as pilot:
            driver = Driver(app, pilot)
            await driver.until(lambda: app.last_update is not None, what="a first picture")
            await driver.settle()
            yield driver
