"""SGLang plans the same for a command line alone and under `serve`, apart from what the manual lists."""

import json
import re
import subprocess
from pathlib import Path

import pytest

from infctl.client.local.cluster import specs_of
from infctl.client.local.plan import Engine, Layout
from infctl.client.serve.arguments import read_arguments
from infctl.client.serve.plan import make_plan
from infctl_daemon.engine import argv, kv_events, kv_store
from infctl_daemon.engine.version import FEATURES
from tests.support.engines.real_engine import SGLANG_MODEL, SGLANG_PYTHON, fast_start, need_sglang_1

pytestmark = [pytest.mark.sglang, pytest.mark.timeout(900)]

ROOT = Path(__file__).parents[3]
GPU_SIZES = (16, 180)  # GiB
# The flags of command lines in SGLang's manual and in public guides, without their models and in 1.0.1 spelling.
LINES = [
    "--port 30000",
    "--tp 8",
    "--host 0.0.0.0 --log-level warning",
    "--host 0.0.0.0 --mem-fraction-static 0.8",
    "--host 0.0.0.0 --port 30000 --mem-fraction-static 0.85 --enable-metrics",
    "--tool-call-parser pythonic --tp 1 --log-level warning",
    "--mem-fraction-static 0.9 --max-running-requests 256 --chunked-prefill-size 8192",
    "--mem-fraction-static 0.8 --dp-size 8 --chunked-prefill-size 2048 --disable-radix-cache",
    "--tp 8 --attn-dp-size 8 --trust-remote-code",
    "--speculative-algorithm NGRAM --speculative-num-draft-tokens 16",
]


def under_infctl(words, folder):
    arguments = read_arguments(words)
    options = {"warm_up": False, "standby": False, "dry_run": True}
    plan = make_plan(arguments, Engine.SGLANG, str(SGLANG_PYTHON), 1, Layout(folder), **options)
    (pool,) = specs_of([plan.document])
    (folder / "keys.yaml").write_bytes(argv.key_file("client", "admin"))
    launch = {"revision": "r", "launch": "a-1", "port": 20000, "rendezvous": 20260, "config": folder / "keys.yaml"}
    spec = pool.roles["unified"].template
    command = argv.build(spec, served_model=plan.model, features=list(FEATURES), **launch)
    return [*command.argv[3:], *kv_events.arguments(Path("/run/inproc")), *kv_store.checkpoint_arguments(spec)]


def read_documented_settings():
    section = (ROOT / "docs/operate/sglang.md").read_text().partition("## What infctl sets")[2].partition("\n## ")[0]
    first_column = " ".join(re.findall(r"^\| ([^|]+)", section, re.MULTILINE))
    return {flag.replace("-", "_") for flag in re.findall(r"`--(?:no-)?([\w-]+)", first_column)}


def test_only_documented_settings_differ(tmp_path):
    need_sglang_1()
    cases = {}
    for line in LINES:
        words = ["--model-path", str(SGLANG_MODEL), *line.split()]
        for how, arguments in {"alone": words, "served": under_infctl(words, tmp_path)}.items():
            cases |= {(line, size, how): (size, arguments) for size in GPU_SIZES}
    script = [SGLANG_PYTHON, ROOT / "tests/support/engines/resolve_arguments.py"]
    env = fast_start(fork=False) | {"HOME": str(tmp_path), "HF_HUB_OFFLINE": "1"}
    output = subprocess.check_output(script, input=json.dumps(list(cases.values())), env=env, text=True)
    resolved = dict(zip(cases, json.loads(output.splitlines()[-1]), strict=True))

    small, large = (resolved[LINES[0], size, "alone"] for size in GPU_SIZES)
    assert small["cuda_graph_config"] != large["cuda_graph_config"]
    documented = read_documented_settings()
    differences = [
        (line, size, name, value, resolved[line, size, "served"][name])
        for line in LINES
        for size in GPU_SIZES
        for name, value in resolved[line, size, "alone"].items()
        if name not in documented and value != resolved[line, size, "served"][name]
    ]
    assert not differences, "\n".join(map(str, differences))
