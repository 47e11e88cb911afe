"""What has happened in a soak. Each line is printed at once, and also written to `soak.log`."""

from __future__ import annotations

import math
import time
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

from tests.soak.schedule import Kind


@dataclass
class Injection:
    """A fault from its injection until its target works again, in seconds of the run."""

    kind: Kind
    target: str
    start: float
    end: float = math.inf


class Report:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.origin = time.monotonic()
        self.problems: list[str] = []
        self.injections: list[Injection] = []
        self.faults: Counter[str] = Counter()  # those that took effect, by kind
        self.successes: Counter[str] = Counter()  # by case, and by mode
        self.outcomes: Counter[str] = Counter()  # "ok", or an error's code
        self.migrated_streams = 0

    def now(self) -> float:
        return time.monotonic() - self.origin

    def log(self, message: str) -> None:
        line = f"{time.strftime('%H:%M:%S', time.gmtime())} {self.now():7.1f} {message}"
        print(line, flush=True)
        with open(self.folder / "soak.log", "a") as file:
            print(line, file=file)

    def add_problem(self, message: str) -> None:
        self.problems.append(message)
        self.log(f"PROBLEM {message}")

    def find_injections(self, since: float) -> list[Injection]:
        """Return the faults that were active at any time from `since` until now."""
        return [injection for injection in self.injections if injection.end >= since]
