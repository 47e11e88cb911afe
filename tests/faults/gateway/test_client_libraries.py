"""Unmodified client libraries get whole text, tool calls and structured output although their worker dies."""

import json

import pytest

from tests.support.clients.client_libraries import need_clients, through_a_kill
from tests.support.clusters.cluster import running

# Importing the libraries takes minutes on a busy machine.
pytestmark = [pytest.mark.faults, pytest.mark.long, pytest.mark.timeout(900)]

SIM = ("--sim-recite", "--tool-call-parser", "auto")
# Every stream would take half a minute on `slow`, so the kill cannot miss it.
SPEEDS = {"slow": ("--sim-decode-seconds", "0.1"), "fast": ("--sim-decode-seconds", "0.002")}
WORDS = ('behind the "old" worker \N{GRINNING FACE} 漢字, ' * 12).strip()
PLACE = {"where": WORDS}
OUTPUTS = {
    "text": WORDS,
    "call": f"<tool_call>\n{json.dumps({'name': 'look', 'arguments': PLACE}, ensure_ascii=False)}\n</tool_call>",
    "parse": json.dumps(PLACE, ensure_ascii=False),
}
EXPECTED = {
    "text": {"text": WORDS, "calls": []},
    "call": {"text": "", "calls": [PLACE]},
    "parse": {"text": WORDS, "calls": []},
}


async def test_every_library_survives_a_killed_scheduler(tmp_path):
    need_clients()
    restart = {"firstDelaySeconds": 60, "maxDelaySeconds": 60}  # so that no replay goes to `slow` again
    async with running(tmp_path, tuple(SPEEDS), sim=SIM, own=SPEEDS, restart=restart) as cluster:
        prompts = {kind: f"Say exactly: {output}" for kind, output in OUTPUTS.items()}
        job = {"url": cluster.url, "model": "tiny", "max_tokens": 4000, "prompts": prompts}
        rank = await cluster.rank("slow", 0)
        outcomes = await through_a_kill(job, admin=cluster.admin, group="slow", kill=rank.kill, after=50)
    for provider in ("openai", "anthropic"):
        assert outcomes.pop(f"litellm {provider}, too long")["error"] == "ContextWindowExceededError"
    assert outcomes == {name: EXPECTED[name.rpartition(", ")[2]] for name in outcomes}
    assert len(outcomes) == 22
