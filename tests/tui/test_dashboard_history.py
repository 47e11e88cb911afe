"""The dashboard's views of the request history: from a slow minute to its requests, and gateways that do not answer."""

import asyncio
from typing import Any

import pytest
from msgspec.structs import replace

from infctl.client.query.history import History
from infctl.store.records.history import HistoryAnswer
from infctl.tui.dialog import Dialog
from tests.tui.driver import dashboard
from tests.tui.fake_history import FakeHistory, make_requests

MISSING = {"gw-2": "the history of gateway/gw-2 is missing: it did not answer"}


async def test_from_the_slowest_minute_to_a_request_and_back() -> None:
    minute = [row for row in make_requests() if row.model == "llama" and "T09:23" in row.started_at]
    slowest = max(minute, key=lambda row: row.ttft_ms or 0)
    async with dashboard(history=FakeHistory()) as driver:
        assert "llama at 09:29  F 09:23 group/llama-c xid" in await driver.press("down")
        assert "llama at 09:22  no faults" in await driver.press("m", "left")
        assert f"Requests/min {len(minute)}" in await driver.press("right")
        assert "Requests of llama from 09:23 to 09:24" in await driver.press("enter")
        assert driver.rows[0] == slowest.id and set(driver.rows) <= {row.id for row in minute}
        await driver.press("ctrl+x")
        assert not isinstance(driver.app.screen, Dialog)
        text = await driver.press("enter")
        assert f"stream/{slowest.id}  COMPLETED: it waited" in text and "Where its time went" in text
        assert "e3" not in driver.app.board.snapshot.events, "remembered events stay out of the live state"
        assert "llama at 09:23" in await driver.press("escape", "escape")
        assert "llama at 09:29" in await driver.press("escape")
        assert "qwen at 09:29  R 08:50 pool/qwen rollout progressing" in await driver.press("down")
        assert "pool/qwen  " in await driver.press("d")


async def test_a_key_leads_to_its_requests_and_other_views_ask_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("infctl.tui.history_views.REFRESH_SECONDS", 0.05)
    history = FakeHistory(make_requests()[:200])
    async with dashboard(history=history, view="keys") as driver:
        assert driver.rows == ["agents", "chat", "nightly-eval"]
        assert "Requests of key chat" in await driver.press("down", "enter")
        assert {row.key for row in history.rows if row.id in driver.rows} == {"chat"}
        await driver.press("2")
        history.routes.clear()
        await asyncio.sleep(0.3)
        assert not history.routes


async def test_without_a_history_the_overview_shows_the_groups(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("infctl.tui.history_views.REFRESH_SECONDS", 0.05)
    history = FakeHistory(())
    history.missing = MISSING
    history.is_away = True
    async with dashboard(history=history) as driver:
        await driver.until("> llama-a")
        assert MISSING["gw-2"] in driver.app.text
        history.is_away = False
        await driver.until("all models had no requests in the last hour")
        history.is_away = True
        await driver.until("as of 09:30:00")
        assert "Tokens/s" in driver.app.text


async def test_twenty_long_names_differ_on_a_small_screen() -> None:
    rows = [replace(make_requests()[0], model=f"meta-llama/Llama-{size}B-Instruct-FP8") for size in range(10, 30)]
    async with dashboard(history=FakeHistory(rows)) as driver:
        text = await driver.press("end", "up")
        assert "meta-llama/Llama-29B-Instruct-FP8 at 09:29" in text and "ERRORS" in text
        assert driver.rows == ["Llama-29B-Instruct-…", "qwen"]


class _OneFrozen(FakeHistory):
    """Like `History`, it waits for the frozen gateway until its timeout."""

    async def ask(self, history: History, route: str, **query: Any) -> list[HistoryAnswer]:
        await asyncio.sleep(history.timeout)
        history.missing |= MISSING
        return await super().ask(history, route, **query)


async def test_a_frozen_gateway_is_named_and_not_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("infctl.tui.history_views.FIRST_TIMEOUT_SECONDS", 0.01)
    monkeypatch.setattr("infctl.tui.history_views.TIMEOUT_SECONDS", 3600.0)
    async with dashboard(history=_OneFrozen()) as driver:
        assert MISSING["gw-2"] in driver.app.text and "TTFT p95 653ms" in driver.app.text
