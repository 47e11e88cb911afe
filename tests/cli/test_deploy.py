"""`infctl deploy` in the cluster of `infctl serve`."""

import json
import shlex
import time

import httpx
import pytest
import yaml

from tests.support.clusters.serve import Home, serving

pytestmark = [pytest.mark.faults, pytest.mark.timeout(300)]


def test_a_second_model_ends_the_acceptance_of_any_name(tmp_path):
    home = Home(tmp_path)

    def ask(model):
        return httpx.post(f"{home.url}/v1/completions", json={"model": model, "prompt": "a"}, timeout=60)

    with serving(home, "first", "--engine", "sim"):
        assert ask("codr").is_success
        out = home.infctl(
            "deploy", "coder", "--engine", "sim", "--context-length", "2048", "--min", "0", "--idle", "1h"
        )
        _, url, *_, body = shlex.split(out.splitlines()[-1])
        assert httpx.post(url, content=body, timeout=60).json()["model"] == "coder"
        refusal = ask("codr")
        assert refusal.status_code == 404 and "the models are coder, first" in refusal.text

        spec = yaml.safe_load(home.infctl("deploy", "coder", "--engine", "sim", "--min", "2", "--dry-run"))["spec"]
        assert "contextLength" not in spec["template"]
        assert (spec["autoscale"]["maxReplicas"], spec["autoscale"]["scaleDownSeconds"]) == (2, 3600)

        secret = '{"password": "hunter2"}'
        home.infctl("deploy", "pool/coder", "--model-loader-extra-config", secret, "-m", "try a loader", "--detach")
        deadline = time.monotonic() + 60
        while "try a loader" not in (history := home.infctl("rollout", "history", "pool/coder")):
            assert time.monotonic() < deadline, history
        assert "   --model-loader-extra-config: unset -> (left out); reason: try a loader" in history
        document = home.infctl("rollout", "history", "pool/coder", "-o", "json")
        newest = json.loads(document)["items"][-1]
        assert newest["actor"] in history and newest["roles"]["unified"]["template"]["contextLength"] == 2048
        assert "hunter2" not in document
