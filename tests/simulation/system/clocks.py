"""Clocks and random numbers that the simulation controls. Code takes no time."""

import datetime as dates
import os
import random
import sys
import time
from collections import defaultdict
from pathlib import Path

from tests.simulation.system import kernel

# 2024-01-01. It is in the past, so a file with a real time stamp looks new in every run.
EPOCH = 1_704_067_200 - kernel.BOOT_SECONDS

offsets: dict[str, float] = defaultdict(float)  # seconds by which a host's wall clock is ahead
_entropy = random.Random()
_real_datetime = dates.datetime
_real_gmtime = time.gmtime
_real_localtime = time.localtime
_real_touch = Path.touch
_real_utime = os.utime


def _time() -> float:
    return EPOCH + kernel.now + offsets[kernel.current.process.host]


class _DatetimeType(type):
    def __instancecheck__(cls, value):
        return isinstance(value, _real_datetime)


class _Datetime(_real_datetime, metaclass=_DatetimeType):
    def __new__(cls, *arguments, **options):
        return _real_datetime(*arguments, **options)

    @classmethod
    def now(cls, tz=None):
        return _real_datetime.fromtimestamp(_time(), tz)


def _utime(path, times=None, **options):
    if times is None and "ns" not in options:
        times = (_time(), _time())
    _real_utime(path, times, **options)


def _touch(path, *arguments, **options):
    _real_touch(path, *arguments, **options)
    _utime(path)


REPLACEMENTS = {
    time.monotonic: lambda: kernel.now,
    time.monotonic_ns: lambda: int(kernel.now * 1e9),
    time.perf_counter: lambda: kernel.now,
    time.time: _time,
    time.time_ns: lambda: int(_time() * 1e9),
    time.gmtime: lambda seconds=None: _real_gmtime(_time() if seconds is None else seconds),
    time.localtime: lambda seconds=None: _real_localtime(_time() if seconds is None else seconds),
    time.process_time: lambda: 0.0,
    time.thread_time: lambda: 0.0,
    time.sleep: kernel.sleep,
    os.urandom: _entropy.randbytes,
    os.utime: _utime,
}


def install(seed: int) -> None:
    random.seed(f"random {seed}")
    _entropy.seed(f"entropy {seed}")
    Path.touch = _touch
    for name, module in sys.modules.items():
        if name.startswith(("infctl", "tests.")) and vars(module).get("datetime") is _real_datetime:
            module.datetime = _Datetime
    sys.modules["structlog.processors"].datetime = type("dates", (), vars(dates) | {"datetime": _Datetime})
