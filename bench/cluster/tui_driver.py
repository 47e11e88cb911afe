"""Runs `infctl dashboard` with an extra thread that types keys and takes timings. Started by `bench.cluster.tui`.

Arguments: the command socket's descriptor, the pseudo-terminal's master descriptor, and the process's start time.
"""

from __future__ import annotations

import json
import os
import resource
import socket
import sys
import time
from collections.abc import Callable
from pathlib import Path
from threading import Event, Thread
from typing import Any

import infctl.tui.app as real
from infctl.cli.entry import main
from infctl.tui.grid import Grid

DOWN = "\x1b[B"
PAGE_DOWN = "\x1b[6~"
HOME = "\x1b[H"
ESCAPE = "\x1b"
PAUSE = 0.13  # seconds; out of step with the dashboard's refresh
TIMEOUT = 20.0


class Driven(real.Dashboard):
    """A dashboard that signals when an awaited change has been drawn."""

    CSS_PATH = str(Path(real.__file__).with_name("dashboard.tcss"))

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.marks: dict[str, tuple[int, int]] = {}
        self.beats = 0
        self.awaited: Callable[[], bool] = lambda: False
        self.shown = Event()
        Thread(target=answer, args=(self,), daemon=True).start()

    def _display(self, screen: Any, renderable: Any) -> None:
        super()._display(screen, renderable)
        if renderable is None:
            return
        if "whole" not in self.marks:
            now = round((time.monotonic() - STARTED) * 1000.0), round(time.process_time() * 1000.0)
            self.marks.setdefault("frame", now)
            if self._rows:
                self.marks.setdefault("rows", now)
                if self.beat is not None and not self.beat.missing:
                    self.marks["whole"] = now
        if not self.shown.is_set() and self.awaited():
            self.shown.set()

    async def take(self, beat: Any) -> None:
        self.beats += 1
        await super().take(beat)

    def looks(self) -> dict[str, object]:
        """Return the state that key presses change."""
        name = self.view.name
        return {
            "view": name,
            "cursor": self.query_one(Grid).place.cursor,
            "order": self._orders.get(name),
            "asks": self.query_one("#ask").display,
            "sieve": self._sieves.get(name, ""),
        }


def answer(app: Driven) -> None:
    with socket.socket(fileno=int(sys.argv[1])) as asked, asked.makefile("rw") as lines:
        for line in lines:
            word, _, number = line.strip().partition(" ")
            found: Any = None
            match word:
                case "start":
                    while "whole" not in app.marks:
                        time.sleep(0.05)
                    found = app.marks
                case "rest":
                    found = rest(app, float(number))
                case "view":
                    found = typed(app, number, "view")
                case "keys":
                    found = keys(app)
                case "memory":
                    found = {"now": resident(), "most": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss // 1024}
            print(json.dumps(found), file=lines, flush=True)


def rest(app: Driven, seconds: float) -> dict[str, float]:
    began = time.monotonic()
    worked = time.process_time()
    beats = app.beats
    time.sleep(seconds)
    took = time.monotonic() - began
    return {
        "share": round((time.process_time() - worked) / took, 3),
        "pictures_per_s": round((app.beats - beats) / took, 2),
    }


def resident() -> int:
    with open("/proc/self/statm") as file:
        return int(file.read().split()[1]) * resource.getpagesize() // 2**20


def keys(app: Driven) -> list[tuple[str, float, float]]:
    found = []
    for view in "12345678":
        found += [(f"{view} open", *typed(app, view, "view"))] if app.view.key != view else []
        found += [(f"{view} down", *typed(app, DOWN, "cursor")) for _ in range(3)]
        found += [(f"{view} page", *typed(app, PAGE_DOWN, "cursor")) for _ in range(2)] if view in "12345" else []
        found += [(f"{view} home", *typed(app, HOME, "cursor"))]
        found += [(f"{view} sort", *typed(app, "s", "order"))]
        found += [(f"{view} ask", *typed(app, "/", "asks"))]
        found += [(f"{view} filter", *typed(app, letter, "sieve")) for letter in "g1"]
        found += [(f"{view} close", *typed(app, ESCAPE, "asks")), (f"{view} all", *typed(app, ESCAPE, "sieve"))]
    return found


def typed(app: Driven, key: str, what: str) -> tuple[float, float]:
    """Type a key; return the wall and CPU milliseconds until its effect is on screen."""
    time.sleep(PAUSE)
    before = app.looks()[what]
    app.awaited = lambda: app.looks()[what] != before
    app.shown.clear()
    began = time.monotonic()
    worked = time.process_time()
    os.write(int(sys.argv[2]), key.encode())
    if not app.shown.wait(TIMEOUT):
        app.exit(message=f"{key!r} did not change {what} in view {app.view.name}")
        time.sleep(TIMEOUT)  # until the process exits
    return round((time.monotonic() - began) * 1000.0, 1), round((time.process_time() - worked) * 1000.0, 1)


STARTED = float(sys.argv[3]) if __name__ == "__main__" else 0.0
if __name__ == "__main__":
    real.Dashboard = Driven  # type: ignore[misc, assignment]
    main(["dashboard"])
