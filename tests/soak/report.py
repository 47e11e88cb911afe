"""What has happened in a soak. Each line is written at once to `soak.log`."""

import asyncio
import contextlib
import time
from collections import Counter, defaultdict
from collections.abc import AsyncIterator
from pathlib import Path

from tests.soak.schedule import Kind
from tests.soak.timeline import Injection, Timeline
from tests.soak.verdict import Allowance


class Report:
    def __init__(self, folder: Path, timeline: Timeline) -> None:
        self.folder = folder
        self.origin = time.monotonic()
        self.problems: list[str] = []
        self.timeline = timeline
        self.locks: dict[str, asyncio.Lock] = defaultdict(asyncio.Lock)  # by target
        self.faults: Counter[str] = Counter()  # those that took effect, by kind
        self.successes: Counter[str] = Counter()  # by case, and by mode
        self.outcomes: Counter[str] = Counter()  # "ok", or an error's code
        self.errors: Counter[Allowance] = Counter()
        self.longest_pause = 0.0  # beyond the faults that explain it
        self.migrated_streams = 0

    def now(self) -> float:
        return time.monotonic() - self.origin

    def log(self, message: str, *, is_printed: bool = True) -> None:
        line = f"{time.strftime('%H:%M:%S', time.gmtime())} {self.now():7.1f} {message}"
        if is_printed:
            print(line, flush=True)
        with open(self.folder / "soak.log", "a") as file:
            print(line, file=file)

    @contextlib.asynccontextmanager
    async def record(self, kind: Kind, target: str) -> AsyncIterator[Injection]:
        """Wait until the target has no other fault, and note how long this one lasts."""
        async with self.locks[target]:
            injection = Injection(self.now(), kind=kind, target=target)
            self.timeline.injections.append(injection)
            self.log(f"begin {kind} {target}")
            try:
                yield injection
            finally:
                injection.end = self.now()
                self.log(f"end   {kind} {target} {' '.join(sorted(injection.launches - {target}))}".rstrip())

    def add_problem(self, message: str) -> None:
        self.problems.append(message)
        self.log(f"PROBLEM {message}")
