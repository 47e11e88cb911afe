"""Measures GPU monitoring: kernel log parsing, a log storm, the time from a fault until routing stops, and polling.

`python -m bench.run gpu [--only=parser|storm|routing|polling]`

No GPU is needed: NVML is a stub and the kernel log is a packet pipe. The log reader, daemon and etcd are real. Each
result includes its target (`asked`) and the load average; missing a target does not fail the run.
"""

import json
import os
import sys
from typing import Any

from bench.harness.report import make_report
from bench.node.gpu_lines import parser
from bench.node.gpu_polling import polling
from bench.node.gpu_routing import routing
from bench.node.gpu_storm import KINDS, storm

PARTS = ("parser", "storm", "routing", "polling")
LINES = 800_000
TARGETS: dict[str, dict[str, Any]] = {  # targets for a full run
    "parser": {"lines_per_s": ">= 200000"},
    "storm": {"findings": 29, "counted": LINES, "dropped": 0},
    "routing-stopped": {"missed": 0, "stopped_ms": "p99 <= 100"},
    "ended.driver": {"stopped_ms": "p99 <= 100", "notice_ms": "<= 2000"},
    "ended.gone": {"notice_ms": "<= 2000"},
    "ended.silent": {"notice_ms": "about 2000, the wait for the driver's verdict"},
    "polling": {"cpu_percent": "<= 1"},
}


async def run(args: list[str], *, quick: bool) -> dict[str, Any]:
    only = [part for part in PARTS if f"--only={part}" in args]
    results: dict[str, Any] = {}

    def record(key: str, figures: dict[str, Any]) -> None:
        targets = TARGETS.get(key) or TARGETS[key.partition(".")[0]]
        results[key] = {**figures, "asked": targets, "load_1m": round(os.getloadavg()[0], 1)}
        sys.stderr.write(f"{key}: {json.dumps(results[key])}\n")

    for part in only or PARTS:
        if part == "parser":
            for name, figures in parser(quick=quick).items():
                record(f"parser.{name}", figures)
        elif part == "storm":
            for kind in KINDS:
                record(f"storm.{kind}", await storm(kind, LINES // 10 if quick else LINES))
        elif part == "routing":
            for name, figures in (await routing(quick=quick)).items():
                record(name, figures)
        else:
            record("polling", await polling(quick=quick))
    return make_report(results, ["infctl"])
