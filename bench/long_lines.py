"""Measures how the kernel log parser and the redaction of secrets slow down on lines that invite backtracking.

`python -m bench.run long_lines`

Each ratio is the CPU time for lines ten times as long: about 10 if the work is linear, and 100 if it is quadratic.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from bench.report import make_report
from infctl.domain.gpu.kernel.parse import parse, parse_message
from infctl.domain.redaction import MOST_LINE, redact
from tests.support.inputs.long_lines import kernel_lines, secret_like_lines


async def run(args: list[str], *, quick: bool) -> dict[str, Any]:
    rounds = 1 if quick else 5
    results = {}
    ratios = {}
    for name, work, make_lines, length in (
        ("parse", parse, kernel_lines, 200_000),
        ("parse_message", parse_message, kernel_lines, 200_000),
        ("redact", redact, secret_like_lines, MOST_LINE),  # longer lines are cut first
    ):
        short_ms = min(_cpu_ms(work, make_lines(length // 10)) for _ in range(rounds))
        long_ms = min(_cpu_ms(work, make_lines(length)) for _ in range(rounds))
        results[name] = {"short_ms": round(short_ms, 3), "long_ms": round(long_ms, 3)}
        ratios[f"{name} long/short"] = round(long_ms / short_ms, 1)
    return make_report(results, ["infctl"], ratios)


def _cpu_ms(work: Callable[[str], object], lines: list[str]) -> float:
    started = time.process_time()
    for line in lines:
        work(line)
    return (time.process_time() - started) * 1000
