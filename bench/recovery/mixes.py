"""Compares infctl with the control on seeded mixes of clients, without a fault and in virtual time.

`python -m bench.run mixes [--seeds A-B,C] [--detail] [--quick]`; by default, seeds 0 to 29

Work is the seconds that an engine needs for the complete answers, if it computes no token twice. A miss is a step that
did not find its conversation's previous prompt cached. The TTFT is the p99 of the kind of client that is closest to its
limit, or furthest beyond it. That limit holds only where the control has no misses.

`--detail` adds a line for each kind and key on each side. The logs are in ~/.cache/infctl/simulation/mix-SEED.
"""

import re
from itertools import pairwise
from typing import Any

from bench.harness import verdict
from bench.harness.report import make_report
from tests.simulation.mixes import MIN_RATIO, MIN_TOTAL_RATIO, Comparison, Result, compare, draw_mix
from tests.simulation.run import fix_hash_seed, use_folder

SEEDS = "0-29"
QUICK_SEED = "0"
_COLUMNS = "{:>4} {:>6} {:>7} {:>5} {:>6} {:>7}  {:10} {:>6} {:>7}  {:9} {}"
_HEADER = _COLUMNS.format(
    "seed", "work", "control", "ratio", "misses", "control", "kind", "TTFT", "control", "missed", ""
)
_DETAIL = (
    "     {kind:10} {key:3} {side:7} work {work:5.1f}, {answers:4} answers, {misses:3} misses, "
    "TTFT p50 {ttft_p50_s:5.1f} p99 {ttft_p99_s:5.1f} max {ttft_max_s:5.1f}, errors {errors}"
)


def _parse_seeds(text: str) -> list[int]:
    parts = [re.fullmatch(r"(\d+)(?:-(\d+))?", part) for part in text.split(",")]
    ranges = [range(int(part[1]), int(part[2] or part[1]) + 1) if part else range(0) for part in parts]
    if not all(ranges):
        raise SystemExit(f"--seeds needs numbers or rising ranges, such as 0-9,12; got {text!r}")
    return [seed for seeds in ranges for seed in seeds]


def _summarise_side(result: Result) -> dict[str, Any]:
    return {
        "work": round(result.work, 1),
        "answers": sum(request.step.is_complete for request in result.requests),
        "misses": result.misses,
        "ttft_p50_s": round(result.measure_ttft(0.5), 2),
        "ttft_p99_s": round(result.measure_ttft(0.99), 2),
        "ttft_max_s": round(result.measure_ttft(1), 2),
        "errors": dict(result.errors),
    }


def _summarise(comparison: Comparison) -> dict[str, Any]:
    sides = {"infctl": comparison.infctl, "control": comparison.control}
    kind = comparison.worst_kind
    teams = dict.fromkeys((team.kind, team.clients.api_key) for team in comparison.mix.teams)
    return {
        "mix": str(comparison.mix),
        "ratio": comparison.ratio,
        "worst_kind": kind,
        "ttft_over_limit": None if comparison.control.misses else comparison.measure_ttft_over_limit(kind),
        "worst_ttft_p99_s": {side: round(result.select(kind).measure_ttft(0.99), 2) for side, result in sides.items()},
        **{side: _summarise_side(result) for side, result in sides.items()},
        "teams": [
            {"kind": kind, "key": key, "side": side, **_summarise_side(result.select(kind, key))}
            for kind, key in teams
            for side, result in sides.items()
        ],
    }


def _format_row(seed: int, row: dict[str, Any]) -> str:
    is_missed = {"work": row["ratio"] < MIN_RATIO, "TTFT": (row["ttft_over_limit"] or 0) > 1}
    return _COLUMNS.format(
        seed,
        row["infctl"]["work"],
        row["control"]["work"],
        f"{row['ratio']:.2f}",
        row["infctl"]["misses"],
        row["control"]["misses"],
        row["worst_kind"],
        *(f"{seconds:.1f}" for seconds in row["worst_ttft_p99_s"].values()),
        " ".join(name for name in is_missed if is_missed[name]),
        row["mix"],
    )


def _judge(rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """A verdict is an upper limit, so a share that must be reached is judged by what is missing."""
    total_ratio = sum(row["infctl"]["work"] for row in rows) / sum(row["control"]["work"] for row in rows)
    ttfts = [row["ttft_over_limit"] for row in rows if row["ttft_over_limit"] is not None]
    limits = [
        ("share of the control's work lost, in sum", 1 - total_ratio, 1 - MIN_TOTAL_RATIO),
        ("share of the control's work lost, in the worst mix", 1 - min(row["ratio"] for row in rows), 1 - MIN_RATIO),
    ]
    if ttfts:
        limits.append((f"worst p99 TTFT over its limit, in {len(ttfts)} mixes without misses", max(ttfts), 1.0))
    return [verdict.judge(what, [figure], round(bound, 2)) for what, figure, bound in limits]


async def run(args: list[str], *, quick: bool) -> dict[str, Any]:
    """Print each mix's line as it ends, because all of them take minutes."""
    seeds = _parse_seeds(dict(pairwise([*args, ""])).get("--seeds", QUICK_SEED if quick else SEEDS))
    fix_hash_seed()
    rows = {}
    for seed in seeds:
        with use_folder(f"mix-{seed}") as folder:
            row = _summarise(compare(draw_mix(seed), folder))
        if "--json" not in args:
            header = [] if rows else [_HEADER.rstrip()]
            details = [_DETAIL.format(**team) for team in row["teams"] if "--detail" in args]
            print(*header, _format_row(seed, row), *details, sep="\n", flush=True)
        rows[str(seed)] = row
    return make_report(rows, ["infctl", "control"]) | {"verdicts": _judge(list(rows.values()))}


def table(report: dict[str, Any]) -> str:
    return "\n".join(["", *verdict.lines(report)])
