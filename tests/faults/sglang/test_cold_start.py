"""SGLang as it is installed. Most other tests fork its ranks, which then need not load the plugin themselves."""

import json

import httpx
import pytest

from tests.support.clusters.serve import Home, serving
from tests.support.engines.real_engine import SGLANG_MODEL, SGLANG_PYTHON, need_sglang
from tests.support.network.listeners import open_to_other_hosts

pytestmark = [pytest.mark.faults, pytest.mark.sglang, pytest.mark.cold_start, pytest.mark.timeout(900)]

FLAGS = ("--device", "cpu", "--dtype", "float32", "--max-total-tokens", "2048")


def test_unmodified_sglang_serves_with_the_plugin(tmp_path):
    need_sglang()
    home = Home(tmp_path)
    body = {"model": "any", "prompt": "Once", "max_tokens": 8, "temperature": 0, "ignore_eos": True}
    with serving(home, str(SGLANG_MODEL), *FLAGS, "--python", str(SGLANG_PYTHON)):
        response = httpx.post(f"{home.url}/v1/completions", json=body, timeout=300, trust_env=False)
        assert response.raise_for_status().json()["usage"]["completion_tokens"] == 8
        (endpoint,) = json.loads(home.infctl("get", "endpoints", "-o", "json"))["items"]
        assert {"chat", "frames", "grammar", "seed"} <= set(endpoint["status"]["capabilities"])
        assert home.scheduler(endpoint["metadata"]["name"]) in home.processes()
        assert not open_to_other_hosts(home.processes())
