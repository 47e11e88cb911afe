"""Measures what infctl adds to the engine's own start when a request wakes a pool. The target is at most 2 s.

`wake_up_s` lasts from a request to a sleeping pool until its answer of one token, and the stages say where that
time went. `cold_start_s` is the engine alone, until `/ready` answers. `added_s` is their difference, without the time
of such a request on the running engine. All are medians of alternating runs.

  --sglang   real SGLang on the CPU with SmolLM2-135M (default: the simulated engine). Download the model before.
"""

import json
import re
import tempfile
import time
from pathlib import Path
from statistics import median
from typing import Any

import httpx

from bench.engine.serve import DEADLINE, infctl, plain_start, plan_engine
from bench.engine.standby import read_status
from bench.harness.report import make_report

TARGET_SECONDS = 2.0
RUNS = 3


async def run(args: list[str], *, quick: bool) -> dict[str, Any]:
    real = "--sglang" in args
    runs = []
    with tempfile.TemporaryDirectory(prefix="infctl-bench-") as folder:
        root = Path(folder)
        arguments, template = plan_engine(root, real)
        try:
            output = infctl(root, "serve", *arguments, "--port", "0", "--detach")
            ((model, url),) = re.findall(r"serving (.+) at (\S+)", output)
            let_sleep(root)
            for _ in range(1 if quick else RUNS):
                wait_until_asleep(root)
                runs.append({"cold_start_s": plain_start(template)} | measure_wake_up(root, model, url))
        finally:
            infctl(root, "serve", "--stop")
    results: dict[str, Any] = {name: round(median(run[name] for run in runs), 2) for name in runs[0]}
    results["added_s"] = round(results["wake_up_s"] - results["warm_request_s"] - results["cold_start_s"], 2)
    results["met"] = results["added_s"] <= TARGET_SECONDS
    ratio = results["wake_up_s"] / results["cold_start_s"]
    return make_report({"wake_up": results}, ["infctl", "sglang" if real else "sim"], {"wake-up/cold": round(ratio, 3)})


def let_sleep(root: Path) -> None:
    (pool,) = json.loads(infctl(root, "get", "pools", "-o", "json"))["items"]
    spec = pool["spec"] | {"autoscale": {"minReplicas": 0, "maxReplicas": 1, "scaleDownSeconds": 5}}
    document = {"apiVersion": "infctl/v1", "kind": "Pool", "metadata": {"name": pool["metadata"]["name"]}, "spec": spec}
    (root / "pool.yaml").write_text(json.dumps(document))
    infctl(root, "apply", "-f", str(root / "pool.yaml"))


def wait_until_asleep(root: Path) -> None:
    deadline = time.monotonic() + DEADLINE
    while json.loads(infctl(root, "get", "pools", "-o", "json"))["items"][0]["status"]["groups"]:
        if time.monotonic() > deadline:
            raise RuntimeError("the pool does not sleep")
        time.sleep(2)


def measure_wake_up(root: Path, model: str, url: str) -> dict[str, float]:
    results = {}
    with httpx.Client(base_url=url, timeout=DEADLINE, trust_env=False) as http:
        for name, prompt in (("wake_up_s", "To bake bread,"), ("warm_request_s", "When it rains,")):
            began = time.monotonic()
            body = {"model": model, "prompt": prompt, "max_tokens": 1, "temperature": 0}
            http.post("/v1/completions", json=body).raise_for_status()
            results[name] = time.monotonic() - began
    return results | {f"stage_{stage}_s": seconds for stage, seconds in read_status(root)["startSeconds"].items()}
