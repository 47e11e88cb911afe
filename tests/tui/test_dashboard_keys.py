"""Dashboard key bindings: views, details, filters, sorting, marks and disabled actions."""

from collections.abc import AsyncGenerator

import pytest
from textual.widgets import Button, Input

from infctl.store.records.cluster import EventRecord
from infctl.tui.dialog import Dialog
from infctl.tui.feed import FeedUpdate
from infctl.tui.grid import Grid
from infctl.tui.lines import Lines
from infctl.tui.views import VIEWS
from tests.tui.driver import dashboard
from tests.tui.fake_cluster import FakeFeed, ago
from tests.tui.fake_history import FakeHistory


async def test_views_by_number_and_by_name() -> None:
    async with dashboard(size=(120, 40), history=FakeHistory()) as driver:
        for view in VIEWS:
            text = await driver.press(view.key)
            assert f"[{view.key} {view.name}]" in text
            assert (view.columns[0].title if view.columns else "TOK/S") in text and driver.rows
        await driver.type(":str")
        assert "[5 Streams]" in await driver.press("enter")
        await driver.type(":group/llama-c")
        assert "group/llama-c  Backoff: " in await driver.press("enter")
        assert "[5 Streams]" in await driver.press("escape")  # back where one came from
        await driver.type(":group/none")
        await driver.press("enter")
        assert [notification.message for notification in driver.app._notifications] == ["group/none not found"]
        await driver.type(":group/")
        driver.app.query_one(Input).value += "[/x]"
        await driver.press("enter")
        assert "group/[/x] not found" in [notification.message for notification in driver.app._notifications]


class _Broken(FakeFeed):
    """A feed with a bug in it: after the first picture."""

    async def updates(self) -> AsyncGenerator[FeedUpdate]:
        async for update in super().updates():
            yield update
            raise ZeroDivisionError("a bug")


async def test_feed_error_exits_the_dashboard() -> None:
    async with dashboard(_Broken()) as driver:
        await driver.until(lambda: driver.app.failure, what="its end")
        assert isinstance(driver.app.failure, ZeroDivisionError)
        await driver.until(lambda: driver.app._exit, what="its end")


async def test_detail_modes() -> None:
    async with dashboard(size=(120, 40)) as driver:
        await driver.press("3", "down", "down")
        assert "group/llama-c  Backoff" in await driver.press("enter")
        assert "Blocking signals" in await driver.press("x")
        assert "kind: Group\n" in await driver.press("y")
        await driver.press("l")
        await driver.until("\n-- ")  # why the log cannot be fetched
        assert "[7 Events]" in await driver.press("e")
        assert driver.rows == ["09:23:30.000"] and "filter: group/llama-c" in driver.app.text
        await driver.press("escape", "3")
        assert driver.rows[2] == "llama-c" and driver.app.query_one(Grid).chosen.name == "llama-c"


async def test_active_filter_is_shown() -> None:
    async with dashboard() as driver:
        await driver.press("3")
        await driver.type("/llama !backoff")
        assert driver.rows == ["llama-a", "llama-b"]
        assert "filter: llama !backoff" in await driver.press("enter")
        assert "filter: " not in await driver.press("2")
        assert "filter: " in await driver.press("3")
        assert "filter: " not in await driver.press("escape")
        assert len(driver.rows) == 5


async def test_sort_and_reverse() -> None:
    async with dashboard(size=(140, 40)) as driver:
        await driver.press("3", "S")
        assert driver.rows == ["qwen-b", "qwen-a", "llama-c", "llama-b", "llama-a"]
        text = await driver.press("S", *["s"] * 9)
        assert "GEN^" in text and driver.rows == ["llama-a", "qwen-a", "qwen-b", "llama-c", "llama-b"]
        assert "LAUNCH" not in text and "LAUNCH" in await driver.press("w")


async def test_dialog_buttons_are_visible_on_a_short_terminal() -> None:
    async with dashboard(size=(80, 24)) as driver:
        await driver.press("5", *["space"] * 9, "ctrl+x")
        dialog = driver.app.screen
        output = dialog.query_one("#output", Lines)
        await driver.until(lambda: output.virtual_size.height > 2, what="the plan that is asked for")  # here: an error
        await driver.press("shift+tab", *"stuck")
        assert dialog.query_one("#go").region.bottom <= 23 and output.size.height >= 2
        assert "and 6 more" in dialog.query_one("#what", Lines).text


async def test_events_follow_the_newest_until_the_cursor_moves() -> None:
    feed = FakeFeed()
    events = feed.last.snapshot.events

    def add_event(name: str) -> None:
        events[name] = EventRecord(at=ago(0), kind="happened", subject=f"group/{name}", actor="amy")
        feed.queue_update(changed=frozenset({("events", name)}))

    async with dashboard(feed) as driver:
        assert "node.cordoned" in (await driver.press("7")).splitlines()[3]
        for n in range(30):
            add_event(f"x{n:02}")
        await driver.until("group/x29")
        assert driver.app.query_one(Grid).text.splitlines()[1].startswith("> 09:30:00.000  happened          group/x29")
        await driver.press("down")
        add_event("x30")
        await driver.until("group/x30")
        chosen = driver.app.query_one(Grid).chosen
        assert chosen is not None and chosen.name == "x28"


async def test_typing_in_the_prompt_triggers_no_bindings() -> None:
    async with dashboard() as driver:
        await driver.press("3", "slash", "q", "p", "5", "ctrl+d", "ctrl+x")
        assert driver.app.query_one("#ask", Input).value == "qp5"
        assert driver.app.is_running and not driver.app.paused and not isinstance(driver.app.screen, Dialog)


async def test_dialog_names_its_targets_and_needs_confirmation() -> None:
    async with dashboard(size=(120, 40)) as driver:
        await driver.press("3", "space", "space", "ctrl+x")
        dialog = driver.app.screen
        assert isinstance(dialog, Dialog)
        text = "\n".join(widget.text for widget in dialog.query(Lines))
        assert "Cancel 2 groups\n  group/llama-a\n  group/llama-b" in text
        assert "$ infctl cancel group/llama-a --confirm group/llama-a" in text
        assert dialog.focused is dialog.query_one("#cancel") and dialog.query_one("#go", Button).disabled
        await driver.press("tab", *"because", "tab", "2")
        assert not dialog.query_one("#go", Button).disabled
        await driver.press("enter")  # goes to Cancel, not to what is dangerous
        assert dialog.focused is dialog.query_one("#cancel")
        await driver.press("escape")
        assert not isinstance(driver.app.screen, Dialog) and not driver.app.jobs.all
        await driver.press("escape")  # forgets the marks
        assert len(driver.app.query_one(Grid).marked) == 1

        await driver.press("4", "ctrl+k")  # of a card that was seen to, somebody has to say what was done
        assert driver.app.screen.query_one("#go", Button).disabled
        await driver.press("shift+tab", *"reseated")
        assert not driver.app.screen.query_one("#go", Button).disabled
        assert "-m reseated --yes" in driver.app.screen.query_one("#command", Lines).text


@pytest.mark.parametrize(
    ("settings", "why"),
    [
        ({"protected": True}, "is protected"),
        ({"locked": True}, "ctrl+l unlocks"),
        ({"target": None}, "is a recording"),
    ],
)
async def test_disabled_actions_are_not_offered(settings: dict[str, bool], why: str) -> None:
    async with dashboard(**settings) as driver:
        assert "drain" not in (await driver.press("3")).splitlines()[-1]
        await driver.press("ctrl+d")
        assert not isinstance(driver.app.screen, Dialog)
        assert why in next(iter(driver.app._notifications)).message
        text = await driver.press("ctrl+l")
        assert ("^d drain" in text) == ("locked" in settings)


async def test_stale_data_stays_visible_and_disables_actions() -> None:
    feed = FakeFeed()
    async with dashboard(feed) as driver:
        await driver.press("3")
        rows = driver.rows
        feed.queue_update(age=8.0, away="connection refused")
        text = await driver.until("etcd is unreachable") and driver.app.text
        assert "data 8.0s old" in text and "connection refused" in text and "^d drain" not in text
        assert driver.rows == rows and driver.app.screen.has_class("old")
        await driver.press("ctrl+d")
        assert not isinstance(driver.app.screen, Dialog)
        feed.queue_update(age=0.2, away="")
        await driver.until("^d drain")
        assert "unreachable" not in driver.app.text and not driver.app.screen.has_class("old")


async def test_pause_freezes_the_data_but_not_its_age() -> None:
    feed = FakeFeed()
    async with dashboard(feed) as driver:
        assert "paused" in await driver.press("p")
        feed.queue_update(snapshot=type(feed.last.snapshot)(), age=3.0)
        await driver.until("data 3.0s old")
        assert "4 nodes" in driver.app.text
        await driver.press("p")
        feed.queue_update(age=0.1)
        await driver.until("data 0.1s old")
