"""Measures the time from a kernel log line until routing to a group stops, or its launch ends.

`stopped_ms` ends when a watch shows the endpoint as `unfit`. In `routing-stopped` the driver requests no action, so
routing resumes two seconds later. `notice_ms` ends when a watch shows the fault notice, in three cases: the GPU is
lost, the driver requests a reset, or the driver gives no verdict and the Xid catalogue decides after two seconds.
"""

import asyncio
import random
import time
from typing import Any

from bench.harness.report import spread
from bench.node.gpu_host import GpuHost, gpu_host

GROUP_GPUS = {"a": [0, 1], "b": [2, 3]}
LEFT_TO_THE_DRIVER = (109, 74, 61, 59, 151, 166)  # severe Xids, unless the driver's action is "none"
REPEAT_SECONDS = 33.0  # seconds between repeats of an Xid on a GPU; within 30 s of the verdict they count as one fault


async def routing(*, quick: bool) -> dict[str, dict[str, Any]]:
    results: dict[str, dict[str, Any]] = {}
    async with gpu_host(4) as host:
        host.start("n1", sampleSeconds=1.0)
        for group, gpus in GROUP_GPUS.items():
            await host.apply(group, gpus)
        for group in GROUP_GPUS:
            await host.ready(group)
        await asyncio.sleep(3.0)
        results["routing-stopped"] = await measure_routing_stop(host, 10 if quick else 100)
        results["ended.driver"] = await measure_reset_request(host, 2 if quick else 10)
        results["ended.gone"] = await measure_lost_gpu(host, 1 if quick else 3)
        results["ended.silent"] = await measure_no_verdict(host, 1 if quick else 3)
    return results


async def measure_routing_stop(host: GpuHost, count: int) -> dict[str, Any]:
    """Inject faults into the groups alternately, each as soon as it is ready again."""
    faults = {g: [(n, x) for x in LEFT_TO_THE_DRIVER for n in gpus] for g, gpus in GROUP_GPUS.items()}
    injected_at: dict[tuple[int, int], float] = {}
    delays_ms = []
    trusted = []
    missed = 0
    for number in range(count):
        group = list(GROUP_GPUS)[number % len(GROUP_GPUS)]
        await host.ready(group)
        index, xid = faults[group][number // len(GROUP_GPUS) % len(faults[group])]
        await asyncio.sleep(
            max(0.2 * random.random(), injected_at.get((index, xid), 0.0) + REPEAT_SECONDS - time.monotonic())
        )
        at = host.gpus.kernel.xid(index, xid, "CTX SWITCH TIMEOUT, Info 0x2c02c")
        injected_at[index, xid] = at
        try:
            delays_ms.append((await host.unfit(group) - at) * 1000.0)
        except TimeoutError:
            missed += 1
            continue
        if number < 4:
            await host.ready(group)
            trusted.append((host.changed[group] - at) * 1000.0)
    return {"lines": count, "missed": missed, "stopped_ms": spread(delays_ms), "trusted_again_ms": spread(trusted)}


async def measure_reset_request(host: GpuHost, count: int) -> dict[str, Any]:
    """Inject faults for which the driver requests a GPU reset."""
    delays_ms = []
    unfit = []
    for number in range(count):
        group = list(GROUP_GPUS)[number % len(GROUP_GPUS)]
        index = GROUP_GPUS[group][0]
        launch = (await host.ready(group)).launch
        await asyncio.sleep(0.2 + 0.5 * random.random())
        host.gpus.nvml.gpu(index, action=1)
        at = host.gpus.kernel.xid(index, 48, "An uncorrectable double bit error (DBE) has been detected")
        unfit.append((await host.unfit(group) - at) * 1000.0)
        delays_ms.append(((await host.notice(launch))[1] - at) * 1000.0)
        host.gpus.nvml.gpu(index, action=0)
        await asyncio.sleep(0.5)
        host.gpus.kernel.xid(index, 154, "GPU recovery action changed from 0x1 (GPU Reset Required) to 0x0 (None)")
        await host.ready(group, launch)
    return {"lines": count, "stopped_ms": spread(unfit), "notice_ms": spread(delays_ms)}


async def measure_lost_gpu(host: GpuHost, count: int) -> dict[str, Any]:
    return await _measure_notice(host, count, 79, "GPU has fallen off the bus.", ret=15)


async def measure_no_verdict(host: GpuHost, count: int) -> dict[str, Any]:
    return await _measure_notice(host, count, 95, "Uncontained: FBHUB. RST: Yes, D-RST: No", ret=0)


async def _measure_notice(host: GpuHost, count: int, xid: int, text: str, ret: int) -> dict[str, Any]:
    delays_ms = []
    for number in range(count):
        group = list(GROUP_GPUS)[number % len(GROUP_GPUS)]
        index = GROUP_GPUS[group][1]
        launch = (await host.ready(group)).launch
        await asyncio.sleep(0.5 * random.random())
        host.gpus.nvml.gpu(index, ret=ret)
        at = host.gpus.kernel.xid(index, xid, text)
        delays_ms.append(((await host.notice(launch))[1] - at) * 1000.0)
        host.gpus.nvml.gpu(index, ret=0)
        await asyncio.sleep(2.5)  # wait for a healthy sample
        await host.clear(index)
        await host.ready(group, launch)
    return {"lines": count, "notice_ms": spread(delays_ms)}
