"""A launch lists the request state that it restores, and serves whatever its check finds."""

import json

import pytest
import pytest_asyncio

from infctl_daemon.engine.warmup import PROMPT
from tests.support.clients.stream_client import body, until, watch
from tests.support.clusters.cluster import running

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module")]

USUAL = ["chat", "frames", "grammar", "packed_ids", "penalties", "seed", "stop_regex"]
GROUPS = {  # engine arguments, capabilities, problem
    "usual": ((), USUAL, ""),
    "thinking": (("--enable-strict-thinking",), [*USUAL, "thinking_budget"], ""),
    "missing": (("--sim-plugin", "missing"), [], "the plugin did not load"),
    "forgetful": (
        ("--sim-plugin", "forgetful"),
        ["chat", "frames", "packed_ids", "seed"],
        "penalties: not restored; grammar: not restored",
    ),
    "crashing": (("--sim-poison-token", str(PROMPT[0])), [], "the previous launch failed"),
    "off": ((), [], "spec.enginePlugin is false"),
}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory):
    async with running(tmp_path_factory.mktemp("capabilities"), ()) as cluster:
        arguments_by_group = {name: arguments for name, (arguments, _, _) in GROUPS.items()}
        await cluster.apply_groups(
            list(GROUPS)[:-1], tp=1, sim=(), own=arguments_by_group, restart={"firstDelaySeconds": 0.1}
        )
        await cluster.apply_groups(["off"], tp=1, sim=(), enginePlugin=False)
        await cluster.ready(*GROUPS, timeout=120)
        yield cluster


@pytest.mark.parametrize("group", GROUPS)
async def test_endpoint_lists_proved_capabilities(cluster, group):
    _, capabilities, problem = GROUPS[group]
    endpoint = await cluster.endpoint(group)
    assert endpoint.capabilities == capabilities
    assert problem in endpoint.plugin_problem and bool(problem) == bool(endpoint.plugin_problem)
    assert len((await watch(cluster.url, body([100, 101], tokens=2), group=group)).ids) == 2


async def test_doctor_and_describe_show_capabilities(cluster):
    _, out, _ = await cluster.cli("doctor", "-o", "json")
    checks = {check["message"].split()[0]: check for check in json.loads(out)["checks"] if check["check"] == "plugin"}
    answers = {"group/missing": "warn", "group/forgetful": "warn", "group/crashing": "warn", "group/off": "ok"}
    assert {name: check["answer"] for name, check in checks.items()} == answers
    assert "did not load" in checks["group/missing"]["message"]
    assert "tool calls" in checks["group/off"]["message"]
    assert "tool calls" not in checks["group/forgetful"]["message"]
    _, out, _ = await cluster.cli("describe", "group/usual")
    assert ", ".join(USUAL) in out


async def test_capabilities_survive_adoption(cluster):
    before = await cluster.ready("usual", "missing")
    cluster.processes["noded"].kill()
    cluster.processes["noded"].wait()
    cluster.start_daemon()
    for old in before:

        async def published_again(old=old):
            new = await cluster.endpoint(old.group)
            return new if new is not None and new.published_at != old.published_at else None

        new = await until(published_again, 60, f"{old.group} is published again")
        assert (new.launch, new.capabilities, new.plugin_problem) == (old.launch, old.capabilities, old.plugin_problem)
