"""Runs `infctl dashboard` with an extra thread that types keys and takes timings. Started by `bench.cluster.tui`.

Arguments: the command socket's descriptor, the pseudo-terminal's master descriptor, and the process's start time.
"""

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

import infctl.tui.app as dashboard_app
from infctl.cli.entry import main
from infctl.tui.grid import Grid

DOWN = "\x1b[B"
PAGE_DOWN = "\x1b[6~"
HOME = "\x1b[H"
ESCAPE = "\x1b"
PAUSE = 0.13  # seconds; out of step with the dashboard's refresh
TIMEOUT = 20.0


class Driven(dashboard_app.Dashboard):
    """A dashboard that signals when an awaited change has been drawn."""

    CSS_PATH = str(Path(dashboard_app.__file__).with_name("dashboard.tcss"))

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.marks: dict[str, tuple[int, int]] = {}
        self.updates = 0
        self.awaited: Callable[[], bool] = lambda: False
        self.shown = Event()
        Thread(target=serve_commands, args=(self,), daemon=True).start()

    def _display(self, screen: Any, renderable: Any) -> None:
        super()._display(screen, renderable)
        if renderable is None:
            return
        if "whole" not in self.marks:
            now = round((time.monotonic() - STARTED) * 1000.0), round(time.process_time() * 1000.0)
            self.marks.setdefault("frame", now)
            if self._rows:
                self.marks.setdefault("rows", now)
                if self.last_update is not None and not self.last_update.missing:
                    self.marks["whole"] = now
        if not self.shown.is_set() and self.awaited():
            self.shown.set()

    async def apply_update(self, update: Any) -> None:
        self.updates += 1
        await super().apply_update(update)

    def visible_state(self) -> dict[str, object]:
        """Return the state that key presses change."""
        name = self.view.name
        return {
            "view": name,
            "cursor": self.query_one(Grid).state.cursor,
            "order": self._orders.get(name),
            "asks": self.query_one("#ask").display,
            "sieve": self._filter_texts.get(name, ""),
        }


def serve_commands(app: Driven) -> None:
    with socket.socket(fileno=int(sys.argv[1])) as command_socket, command_socket.makefile("rw") as lines:
        for line in lines:
            command, _, number = line.strip().partition(" ")
            reply: Any = None
            match command:
                case "start":
                    while "whole" not in app.marks:
                        time.sleep(0.05)
                    reply = app.marks
                case "rest":
                    reply = measure_idle(app, float(number))
                case "view":
                    reply = time_key(app, number, "view")
                case "keys":
                    reply = time_keys(app)
                case "memory":
                    reply = {"now": resident_mib(), "most": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss // 1024}
            print(json.dumps(reply), file=lines, flush=True)


def measure_idle(app: Driven, seconds: float) -> dict[str, float]:
    began = time.monotonic()
    cpu_before = time.process_time()
    updates = app.updates
    time.sleep(seconds)
    took = time.monotonic() - began
    return {
        "share": round((time.process_time() - cpu_before) / took, 3),
        "pictures_per_s": round((app.updates - updates) / took, 2),
    }


def resident_mib() -> int:
    with open("/proc/self/statm") as file:
        return int(file.read().split()[1]) * resource.getpagesize() // 2**20


def time_keys(app: Driven) -> list[tuple[str, float, float]]:
    timings = []
    for view in "g2345678":  # the made-up gateways have no history to plot
        timings += [(f"{view} open", *time_key(app, view, "view"))] if view != "g" or app.view.name != "Load" else []
        timings += [(f"{view} down", *time_key(app, DOWN, "cursor")) for _ in range(3)]
        timings += [(f"{view} page", *time_key(app, PAGE_DOWN, "cursor")) for _ in range(2)] if view in "g2345" else []
        timings += [(f"{view} home", *time_key(app, HOME, "cursor"))]
        timings += [(f"{view} sort", *time_key(app, "s", "order"))]
        timings += [(f"{view} ask", *time_key(app, "/", "asks"))]
        timings += [(f"{view} filter", *time_key(app, letter, "sieve")) for letter in "g1"]
        timings += [(f"{view} close", *time_key(app, ESCAPE, "asks")), (f"{view} all", *time_key(app, ESCAPE, "sieve"))]
    return timings


def time_key(app: Driven, key: str, aspect: str) -> tuple[float, float]:
    """Type a key; return the wall and CPU milliseconds until its effect is on screen."""
    time.sleep(PAUSE)
    before = app.visible_state()[aspect]
    app.awaited = lambda: app.visible_state()[aspect] != before
    app.shown.clear()
    began = time.monotonic()
    cpu_before = time.process_time()
    os.write(int(sys.argv[2]), key.encode())
    if not app.shown.wait(TIMEOUT):
        app.exit(message=f"{key!r} did not change {aspect} in view {app.view.name}")
        time.sleep(TIMEOUT)  # until the process exits
    return round((time.monotonic() - began) * 1000.0, 1), round((time.process_time() - cpu_before) * 1000.0, 1)


STARTED = float(sys.argv[3]) if __name__ == "__main__" else 0.0
if __name__ == "__main__":
    dashboard_app.Dashboard = Driven  # type: ignore[misc, assignment]
    main(["dashboard", "--view", "load"])
