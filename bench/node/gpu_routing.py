"""Measures the time from a kernel log line until routing to a group stops, or its launch ends.

`stopped_ms` ends when a watch shows the endpoint as `unfit`. In `routing-stopped` the driver requests no action, so
routing resumes two seconds later. `notice_ms` ends when a watch shows the fault notice, in three cases: the GPU is
lost, the driver requests a reset, or the driver gives no verdict and the Xid catalogue decides after two seconds.
"""

from __future__ import annotations

import asyncio
import random
import time
from typing import Any

from bench.harness.report import spread
from bench.node.gpu_host import GpuHost, gpu_host

PLACES = {"a": [0, 1], "b": [2, 3]}
LEFT_TO_THE_DRIVER = (109, 74, 61, 59, 151, 166)  # severe Xids, unless the driver's action is "none"
ONE_FAULT = 33.0  # seconds between repeats of an Xid on a GPU; within 30 s of the verdict they count as one fault


async def routing(*, quick: bool) -> dict[str, dict[str, Any]]:
    results: dict[str, dict[str, Any]] = {}
    async with gpu_host(4) as here:
        here.start("n1", sampleSeconds=1.0)
        for group, gpus in PLACES.items():
            await here.apply(group, gpus)
        for group in PLACES:
            await here.ready(group)
        await asyncio.sleep(3.0)
        results["routing-stopped"] = await stopped(here, 10 if quick else 100)
        results["ended.driver"] = await by_the_driver(here, 2 if quick else 10)
        results["ended.gone"] = await gone(here, 1 if quick else 3)
        results["ended.silent"] = await silent(here, 1 if quick else 3)
    return results


async def stopped(here: GpuHost, count: int) -> dict[str, Any]:
    """Inject faults into the groups alternately, each as soon as it is ready again."""
    places = {g: [(n, x) for x in LEFT_TO_THE_DRIVER for n in gpus] for g, gpus in PLACES.items()}
    last: dict[tuple[int, int], float] = {}
    took = []
    trusted = []
    missed = 0
    for number in range(count):
        group = list(PLACES)[number % len(PLACES)]
        await here.ready(group)
        index, xid = places[group][number // len(PLACES) % len(places[group])]
        await asyncio.sleep(max(0.2 * random.random(), last.get((index, xid), 0.0) + ONE_FAULT - time.monotonic()))
        at = here.gpus.kernel.xid(index, xid, "CTX SWITCH TIMEOUT, Info 0x2c02c")
        last[index, xid] = at
        try:
            took.append((await here.unfit(group) - at) * 1000.0)
        except TimeoutError:
            missed += 1
            continue
        if number < 4:
            await here.ready(group)
            trusted.append((here.changed[group] - at) * 1000.0)
    return {"lines": count, "missed": missed, "stopped_ms": spread(took), "trusted_again_ms": spread(trusted)}


async def by_the_driver(here: GpuHost, count: int) -> dict[str, Any]:
    """Inject faults for which the driver requests a GPU reset."""
    took = []
    unfit = []
    for number in range(count):
        group = list(PLACES)[number % len(PLACES)]
        index = PLACES[group][0]
        launch = (await here.ready(group)).launch
        await asyncio.sleep(0.2 + 0.5 * random.random())
        here.gpus.nvml.gpu(index, action=1)
        at = here.gpus.kernel.xid(index, 48, "An uncorrectable double bit error (DBE) has been detected")
        unfit.append((await here.unfit(group) - at) * 1000.0)
        took.append(((await here.notice(launch))[1] - at) * 1000.0)
        here.gpus.nvml.gpu(index, action=0)
        await asyncio.sleep(0.5)
        here.gpus.kernel.xid(index, 154, "GPU recovery action changed from 0x1 (GPU Reset Required) to 0x0 (None)")
        await here.ready(group, launch)
    return {"lines": count, "stopped_ms": spread(unfit), "notice_ms": spread(took)}


async def gone(here: GpuHost, count: int) -> dict[str, Any]:
    return await _ended(here, count, 79, "GPU has fallen off the bus.", ret=15)


async def silent(here: GpuHost, count: int) -> dict[str, Any]:
    return await _ended(here, count, 95, "Uncontained: FBHUB. RST: Yes, D-RST: No", ret=0)


async def _ended(here: GpuHost, count: int, xid: int, text: str, ret: int) -> dict[str, Any]:
    took = []
    for number in range(count):
        group = list(PLACES)[number % len(PLACES)]
        index = PLACES[group][1]
        launch = (await here.ready(group)).launch
        await asyncio.sleep(0.5 * random.random())
        here.gpus.nvml.gpu(index, ret=ret)
        at = here.gpus.kernel.xid(index, xid, text)
        took.append(((await here.notice(launch))[1] - at) * 1000.0)
        here.gpus.nvml.gpu(index, ret=0)
        await asyncio.sleep(2.5)  # wait for a healthy sample
        await here.clear(index)
        await here.ready(group, launch)
    return {"lines": count, "notice_ms": spread(took)}
