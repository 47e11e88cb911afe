"""The report format of all benchmarks: `machine, versions, contestants, results, ratios`.

Times are milliseconds unless the key names another unit.
"""

import json
import os
import platform
from importlib.metadata import version
from typing import Any


def make_report(
    results: dict[str, Any], contestants: list[str], ratios: dict[str, float] | None = None
) -> dict[str, Any]:
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    return {
        "machine": {
            "cpus": os.cpu_count(),
            "memory_bytes": memory,
            "kernel": platform.release(),
            "load_1m": os.getloadavg()[0],
        },
        "versions": {"python": platform.python_version(), "infctl": version("infctl")},
        "contestants": contestants,
        "results": results,
        "ratios": ratios or {},
    }


def quantile(values: list[float], q: float) -> float:
    """Return the nearest-rank quantile, for `q` between 0 and 1."""
    ordered = sorted(values)
    return ordered[min(len(ordered) - 1, int(q * len(ordered)))] if ordered else float("nan")


def spread(values: list[float], digits: int = 1) -> dict[str, float]:
    return {
        "p50": round(quantile(values, 0.5), digits),
        "p90": round(quantile(values, 0.9), digits),
        "p99": round(quantile(values, 0.99), digits),
        "max": round(max(values), digits) if values else float("nan"),
    }


def plain(report: dict[str, Any]) -> str:
    """Format a report as text, for benchmarks that have no table of their own."""
    lines = [json.dumps({k: v for k, v in report.items() if k != "results"}, indent=2)]
    for key, value in report["results"].items():
        lines += [key, *(f"  {name:14} {figure}" for name, figure in value.items())]
    return "\n".join(lines)
