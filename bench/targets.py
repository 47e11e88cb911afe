"""Every figure that the gateway is held to beside other routers (`make peers`), in one table: what `make bench` runs.

`python -m bench.run targets [--quick] [--json] [--turns N]`; half an hour, up to fifty minutes on a busy host.
Its parts are `gateway` with 100 and with 1,000 streams, `recovery --only beside` and `frames`.
"""

from __future__ import annotations

from typing import Any

from bench import calm, frames, gateway, recovery_beside, verdict

MANY = ["--streams", "1000", "--only", "infctl,sglang_router,smg", "--turns", "15", "--seconds", "4", "--probing", "0"]


async def run(args: list[str], *, quick: bool) -> dict[str, Any]:
    report = await gateway.run(args, quick=quick)
    results = report["results"] = {"gateway": report["results"]}
    if not quick:
        many = await gateway.run(MANY, quick=False)
        results["gateway_1000"] = many["results"]
        report["machine"]["host_1000"] = many["machine"]["host"]
        report["ratios"] |= {f"{key}.1000": ratio for key, ratio in many["ratios"].items() if "cpu" in key}
        report["verdicts"] += [one for one in many["verdicts"] if one["what"].startswith("CPU")]
    results["recovery"], gaps, _ = await recovery_beside.run(quick=quick)
    lengths = await frames.run([], quick=quick)
    results["frames"] = lengths["results"]
    report["ratios"] |= gaps | lengths["ratios"]
    report["verdicts"] += of_recovery(results["recovery"], gaps)
    report["verdicts"] += [
        verdict.judge(f"token 4,000 by token 100, {key.partition('.')[0]}", [ratio], 1.5)
        for key, ratio in lengths["ratios"].items()
    ]
    return report


def of_recovery(results: dict[str, Any], ratios: dict[str, float]) -> list[dict[str, Any]]:
    """A stream of ours that did not go on misses the target, however soon the others did."""
    found = []
    for key, ours in results.items():
        fault, streams, name = key.split(".")
        if name != "infctl":
            continue
        if ours["never"] or ours["cut"]:
            found.append(
                verdict.judge(f"streams lost after {fault}, of {streams}", [max(ours["never"], ours["cut"])], 0)
            )
        elif fault == "freeze":
            found.append(verdict.judge(f"longest gap after SIGSTOP, s, {streams} aboard", [ours["worst_ms"] / 1000], 3))
        elif (ratio := ratios.get(f"dynamo.gap.kill.{streams}")) is not None:
            found.append(verdict.judge(f"gap after SIGKILL by dynamo's, {streams} aboard", [ratio], 1))
    return found


def table(report: dict[str, Any]) -> str:
    there = (f"{name} {version}" for name, version in report["versions"].items() if not version.startswith("absent"))
    hosts = (calm.line(told) for key, told in report["machine"].items() if key.startswith("host"))
    return "\n".join([*verdict.lines(report), *hosts, ", ".join(there)])
