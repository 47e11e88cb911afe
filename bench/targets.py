"""Checks the gateway against its performance targets. This is what `make bench` runs.

`python -m bench.run targets [--quick] [--json] [--turns N]`

It runs `chats`, `gateway` with 100 and 1,000 streams, `recovery --only beside` and `frames`. It needs an idle machine,
and `make peers` for the comparisons with other routers.
"""

from typing import Any

from bench.gateway import chats, frames, overhead
from bench.harness import steal_time, verdict
from bench.recovery import vs_dynamo

MANY = ["--streams", "1000", "--only", "infctl,sglang_router,smg", "--turns", "15", "--seconds", "4", "--probing", "0"]


async def run(args: list[str], *, quick: bool) -> dict[str, Any]:
    report = await overhead.run(args, quick=quick)
    results = report["results"] = {"gateway": report["results"]}
    headline = await chats.run([], quick=quick)
    results["chats"] = headline["results"]
    report["verdicts"][:0] = headline["verdicts"]
    if not quick:
        many = await overhead.run(MANY, quick=False)
        results["gateway_1000"] = many["results"]
        report["machine"]["host_1000"] = many["machine"]["host"]
        report["ratios"] |= {f"{key}.1000": ratio for key, ratio in many["ratios"].items() if "cpu" in key}
        report["verdicts"] += [judged for judged in many["verdicts"] if judged["what"].startswith("CPU")]
    results["recovery"], gaps, _ = await vs_dynamo.run(quick=quick)
    lengths = await frames.run([], quick=quick)
    results["frames"] = lengths["results"]
    report["ratios"] |= gaps | lengths["ratios"]
    report["verdicts"] += judge_recovery(results["recovery"], gaps)
    for key, ratio in lengths["ratios"].items():
        case, _, kind = key.partition(".")
        if kind == "by_chat":
            report["verdicts"].append(verdict.judge(f"CPU per frame / chat's, {case}", [ratio], 1.5))
        elif case != "generate":  # its clients get cumulative frames
            unit = kind.partition(".")[0]
            report["verdicts"].append(verdict.judge(f"{unit} at token 30,000 / at 300, {case}", [ratio], 1.2))
    return report


def judge_recovery(results: dict[str, Any], ratios: dict[str, float]) -> list[dict[str, Any]]:
    """Judge the recovery results. One stream that did not resume misses the target."""
    verdicts = []
    for key, figures in results.items():
        fault, streams, name = key.split(".")
        if name != "infctl":
            continue
        if figures["never"] or figures["cut"]:
            verdicts.append(
                verdict.judge(
                    f"streams lost after {fault}, streams={streams}", [max(figures["never"], figures["cut"])], 0
                )
            )
        elif fault == "freeze":
            verdicts.append(
                verdict.judge(f"longest gap after SIGSTOP, s, streams={streams}", [figures["worst_ms"] / 1000], 3)
            )
        elif (ratio := ratios.get(f"dynamo.gap.kill.{streams}")) is not None:
            verdicts.append(verdict.judge(f"gap after SIGKILL / Dynamo's, streams={streams}", [ratio], 1))
    return verdicts


def table(report: dict[str, Any]) -> str:
    versions = (f"{name} {version}" for name, version in report["versions"].items() if not version.startswith("absent"))
    hosts = (steal_time.line(summary) for key, summary in report["machine"].items() if key.startswith("host"))
    return "\n".join([*verdict.lines(report), *hosts, ", ".join(versions)])
