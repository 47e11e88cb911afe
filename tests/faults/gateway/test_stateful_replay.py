"""Grammars, penalties, stop patterns, thinking budgets and seeds continue as if nothing had happened."""

import asyncio

import aiohttp
import pytest
import pytest_asyncio

from infctl.adapters.free_port import free_ports
from infctl.store.codec import decode
from infctl.store.records.streams import PromptRecord
from tests.matrix.cells import Surface
from tests.matrix.history import History, send
from tests.support.clients.stream_client import come_back, until
from tests.support.clusters.cluster import running
from tests.support.clusters.lenient_timers import lenient_timers
from tests.support.clusters.stream_intents import migrate_group

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(240)]

SIM = ("--sim-decode-seconds", "0.002", "--sim-load-seconds", "0", "--enable-strict-thinking")
SPEC = {
    "restart": {"firstDelaySeconds": 0.2, "maxDelaySeconds": 0.3, "attempts": 1000},
    "drain": {"handOverSeconds": 0.1},
    "pool": {"seedRequests": True},
}
CUT = 12
TOKENS = 100
SCHEMA = {"type": "object", "properties": {"city": {"type": "string"}, "days": {"type": "integer"}}}
COMMON = {"model": "tiny", "max_tokens": TOKENS, "temperature": 0, "stream": True, "return_token_ids": True}
COMMON["stream_options"] = {"include_usage": True}


def completion(**fields):
    return Surface.COMPLETION, {**COMMON, "prompt": "The worker", **fields}


def chat(**fields):
    return Surface.CHAT, {**COMMON, "messages": [{"role": "user", "content": "Where?"}], **fields}


THINKING = {"regex": "[a-z]{9}", "temperature": 0, "max_new_tokens": TOKENS}
GREEDY = {
    "json_schema": chat(response_format={"type": "json_schema", "schema": SCHEMA}),
    "json_object": chat(response_format={"type": "json_object"}),
    "regex": completion(regex="[a-z]{20}-[0-9]{20}"),
    "ebnf": completion(ebnf='root ::= "(" [a-z]{30} ")"'),
    "structural_tag": chat(
        response_format={"type": "structural_tag", "format": {"type": "json_schema", "json_schema": SCHEMA}}
    ),
    "forced call": chat(
        tools=[{"type": "function", "function": {"name": "go", "parameters": SCHEMA}}], tool_choice="required"
    ),
    "repetition": completion(repetition_penalty=1.8),
    "presence": completion(presence_penalty=2),
    "frequency": completion(frequency_penalty=2),
    "stop_regex": completion(stop_regex="(?s).{200}"),
    "thinking": (
        Surface.GENERATE,
        {"text": "a", "stream": True, "max_thinking_tokens": 30, "sampling_params": THINKING},
    ),
}
KINDS = {**GREEDY, "seed": completion(temperature=1, seed=7, presence_penalty=1)}


class Fleet:
    """A cluster whose engines take orders."""

    def __init__(self, cluster, ports):
        self.cluster = cluster
        self.ports = ports

    async def inject_fault(self, group, **fault):
        async with aiohttp.ClientSession(raise_for_status=True) as http:
            await http.post(f"http://127.0.0.1:{self.ports[group]}/fault", json=fault)

    def start(self, kinds, group, url="", **headers):
        headers["x-infctl-group"] = group
        histories = {name: History(surface=surface) for name, (surface, _) in kinds.items()}
        sent = (send(url or self.cluster.url, kinds[name][1], histories[name], headers, 180) for name in kinds)
        return histories, asyncio.gather(*sent, return_exceptions=bool(url))

    async def run(self, kinds, group):
        histories, ended = self.start(kinds, group)
        await ended
        return histories

    async def start_held(self, kinds, group, url="", **headers):
        """Start the requests, and return when each has stopped at the cut."""
        await self.inject_fault(group, kind="hold", at=CUT)
        histories, ended = self.start(kinds, group, url, **headers)
        await until(
            lambda: all(history.position >= CUT for history in histories.values()), 30, "every stream is at the cut"
        )
        return histories, ended


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared(tmp_path_factory):
    folder = tmp_path_factory.mktemp("cluster")
    ports = dict(zip("ab", free_ports(2), strict=True))
    own = {group: ("--sim-admin-port", str(port)) for group, port in ports.items()}
    async with running(folder, tp=1, sim=SIM, own=own, **lenient_timers(folder), **SPEC) as cluster:
        fleet = Fleet(cluster, ports)
        yield fleet, await fleet.run(KINDS, "b")


@pytest_asyncio.fixture(loop_scope="module")
async def fleet(shared):
    await shared[0].cluster.healthy("a", "b")
    return shared[0]


@pytest.fixture
def expected(shared):
    return shared[1]


def outcomes(histories):
    return {
        name: (history.error, history.mark, history.text, history.finish, history.usage)
        for name, history in histories.items()
    }


def assert_continued(histories, expected):
    assert outcomes(histories) == outcomes({name: expected[name] for name in histories})
    assert all(
        history.error is None and any("infctl" in note for note in history.comments) for history in histories.values()
    )


@pytest.mark.parametrize("how", ["kill", "migration", "drain"])
async def test_every_kind_continues(fleet, expected, how):
    cluster = fleet.cluster
    (before,) = await cluster.ready("a")
    histories, ended = await fleet.start_held(KINDS, "a")
    if how == "kill":
        await fleet.inject_fault("a", kind="die", rank=0)
    elif how == "migration":
        await migrate_group(cluster.store, cluster.keys, "a")
    else:
        for command in (("drain", "group/a", "--yes"), ("undrain", "group/a")):
            code, _, error = await cluster.cli(*command)
            assert code == 0, error
    await ended
    await cluster.ready("a", above=0 if how == "migration" else before.generation)
    assert_continued(histories, expected)


async def test_every_kind_survives_a_takeover(fleet, expected):
    cluster = fleet.cluster
    url, admin = await cluster.spawn_gateway("gw2", "gw2", lenient_timers(cluster.folder)["gateway"])

    async def routes():
        return len((await cluster.get(admin + "/v1/status"))["routable"]) == 2

    await until(routes, 30, "the second gateway is ready")
    headers = {"x-infctl-resume": "on", "x-infctl-journal": "sync"}
    histories, ended = await fleet.start_held({**KINDS, "unseeded": completion(temperature=1)}, "a", url, **headers)
    cluster.processes["gw2"].kill()
    await ended
    stored = await cluster.store.get(cluster.keys.prompt(histories["unseeded"].stream))
    seed = decode(PromptRecord, stored.value).asked["sampling"]["sampling_seed"]
    await fleet.inject_fault("a", kind="clear")
    await asyncio.gather(*(come_back(cluster.url, history) for history in histories.values()))
    assert_continued(histories, expected | await fleet.run({"unseeded": completion(temperature=1, seed=seed)}, "b"))


@pytest.mark.parametrize(("mode", "source", "target"), [("missing", "a", "b"), ("wrong-receipt", "b", "a")])
async def test_a_sabotaged_plugin_is_caught_by_its_receipt(fleet, expected, mode, source, target):
    cluster = fleet.cluster
    (sabotaged,) = await cluster.ready(target)
    await fleet.inject_fault(target, kind="plugin", mode=mode)
    histories, ended = await fleet.start_held({"regex": KINDS["regex"]}, source)
    await migrate_group(cluster.store, cluster.keys, source)
    why = f"receipt for {CUT} tokens is {mode.removesuffix('-receipt')}"
    await until(lambda: why in cluster.log("gateway"), 30, "the gateway reports the plugin")
    await fleet.inject_fault(source, kind="clear")
    await ended
    assert_continued(histories, expected)
    await fleet.inject_fault(target, kind="die", rank=0)
    await cluster.ready(target, above=sabotaged.generation)


async def test_every_kind_continues_on_a_pair_with_another_draft_setup(tmp_path, expected):
    drafts = {"d1": ("EAGLE", "3"), "d2": ("NGRAM", "7")}
    ports = dict(zip(drafts, free_ports(2), strict=True))
    own = {
        group: (
            f"--speculative-algorithm={name}",
            f"--speculative-num-draft-tokens={count}",
            f"--sim-admin-port={ports[group]}",
        )
        for group, (name, count) in drafts.items()
    }
    async with running(tmp_path, (), **lenient_timers(tmp_path)) as cluster:
        await cluster.apply_groups(["p"], tp=1, sim=SIM, role="prefill")
        await cluster.apply_groups(drafts, tp=1, sim=SIM, own=own, role="decode")
        await cluster.ready("p", *drafts)
        fleet = Fleet(cluster, ports)
        histories, ended = await fleet.start_held(GREEDY, "d1")
        await fleet.inject_fault("d1", kind="die", rank=0)
        await ended
    assert_continued(histories, expected)
