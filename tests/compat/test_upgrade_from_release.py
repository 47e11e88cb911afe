"""Today's daemon and gateway take over what the last release left running, and what any release stored."""

import asyncio
import fnmatch
import json
import re
import socket
from datetime import UTC, datetime, timedelta

import pytest
import pytest_asyncio

from tests.compat import chat
from tests.compat.exchanges import exchanges
from tests.compat.interface import breaks
from tests.compat.release import JOURNALLED, LAST_RELEASE, PREFIX, RELEASES, REQUEST, ROOT, TODAY, client, lost, running
from tests.support.clients.stream_client import PATIENCE, Seen, come_back, until, watch

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module")]
last_release_only = pytest.mark.parametrize("release", [LAST_RELEASE], ids=[LAST_RELEASE.version], indirect=True)

LEASED = re.compile(
    "(endpoints|secrets|gateways|faults)/|nodes/(n1/lease|@controller/leader)"
)  # gone once their owners are


def mark_long_if_between(release):
    """CI runs the oldest and the last. `test_stored_data.py` reads the records of all."""
    marks = () if release in (RELEASES[0], LAST_RELEASE) else pytest.mark.long
    return pytest.param(release, marks=marks, id=release.version)


@pytest.fixture(scope="module", params=list(map(mark_long_if_between, RELEASES)))
def release(request):
    return request.param


@pytest.fixture(scope="module")
def stream(release):
    return release.fixture("stream.json")


@pytest.fixture(scope="module")
def released_code(release, tmp_path_factory):
    folder = tmp_path_factory.mktemp("release")
    if not release.export(folder):
        pytest.skip(f"git history does not have {release.commit}; the tests on recorded data cover the upgrade")
    return folder


def assert_complete(stream, seen):
    """Check against the release's uninterrupted run that no token was lost or repeated."""
    assert (seen.error, seen.broken, seen.done) == (None, [], True)
    assert seen.ids == stream["all"]
    assert seen.usage["completion_tokens"] == len(seen.ids)
    assert seen.response_ids == {f"cmpl-{seen.stream}"}


def identity(state):
    return state["launch"], state["generation"], sorted((p["pid"], p["start"]) for p in state["processes"])


@last_release_only
async def test_upgrade_keeps_launch_and_stream(release, released_code, stream, tmp_path):
    async with running(tmp_path, released_code) as cluster:
        await asyncio.gather(cluster.start_node(), cluster.start_gateway(), cluster.apply("a"))
        launch = await cluster.launch("a")
        before = cluster.state("a")
        assert before.keys() == release.fixture("node/groups/a.json").keys(), "this is not the release's daemon"
        seen = await cluster.interrupted_stream()

        # In the runbook's order: the gateway first, then the daemon, while the stream continues.
        cluster.install(TODAY)
        await cluster.start_gateway()
        assert await cluster.launch("a") == launch
        _, report = await cluster.cli("doctor", "-o", "json")
        assert re.search(rf'"{re.escape(release.version)}: node/n1; [^"]*gateway/gw1', report), report
        assert "gateways first, then node daemons" in report
        token_count = len(seen.ids)
        reading = asyncio.create_task(come_back(cluster.urls["gateway"], seen))
        await until(lambda: len(seen.ids) > token_count or reading.done(), PATIENCE, "the stream continues")
        await cluster.stop("node")
        await cluster.start_node()
        assert_complete(stream, await reading)
        assert await cluster.launch("a") == launch
        assert identity(cluster.state("a")) == identity(before)
        assert (await cluster.record("groups/a/status"))["restarts"] == 0
        assert (await cluster.record("groups/a/status"))["launch_hash"]
        _, output = await cluster.cli("get", "group/a", "-o", "json")
        assert json.loads(output)["items"][0]["status"]["outdated"] is False

        # The adopted launch is supervised, and its streams continue on a launch of today's code.
        seen = Seen()
        reading = asyncio.create_task(watch(cluster.urls["gateway"], REQUEST, seen))
        await until(lambda: seen.ids or reading.done(), PATIENCE, "a token")
        cluster.kill_rank("a")
        assert_complete(stream, await reading)
        await cluster.launch("a", other_than=launch)


@last_release_only
async def test_upgrade_in_place_keeps_a_parsed_chat(release, released_code, tmp_path):
    """Today's gateway continues the chat on the engine that the release launched."""
    async with running(tmp_path, released_code) as cluster:
        applying = cluster.apply("a", engine_args=chat.ENGINE_ARGS)
        await asyncio.gather(cluster.start_node(), cluster.start_gateway(), applying)
        launch = await cluster.launch("a")
        async with chat.interrupted(cluster) as transcript:
            await cluster.stop("gateway", kill=True)
        cluster.install(TODAY)
        await cluster.start_gateway()
        assert await cluster.launch("a") == launch
        await chat.assert_continues(cluster, transcript)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def restored(release, tmp_path_factory):
    """Run today's code on the recorded etcd and state folder, as after a reboot into the new version."""
    folder = tmp_path_factory.mktemp("restored")
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))

        def localise(file):
            text = re.sub(r"127\.0\.0\.1:\d+", f"127.0.0.1:{refusing.getsockname()[1]}", file.read_text())
            return text.replace(ROOT, str(folder))

        for file in (release.fixtures / "node").rglob("*.json"):
            (folder / file.relative_to(release.fixtures)).parent.mkdir(parents=True, exist_ok=True)
            (folder / file.relative_to(release.fixtures)).write_text(localise(file))
        records = json.loads(localise(release.fixtures / "etcd.json"))
        now = datetime.now(UTC)
        for field, at in (("started_at", now), ("updated_at", now), ("deadline_at", now + timedelta(minutes=10))):
            for key in fnmatch.filter(records, "streams/*"):
                records[key][field] = at.isoformat(timespec="milliseconds").replace("+00:00", "Z")
        for record in records.values():
            if "expires_ms" in record:
                record["expires_ms"] = (now + timedelta(hours=1)).timestamp() * 1000
        for key in fnmatch.filter(records, "responses/@index.*"):
            records[key]["expires_at"] = int((now + timedelta(hours=1)).timestamp())
        async with running(folder, TODAY) as cluster:
            for key, record in records.items():
                if not LEASED.match(key):
                    await cluster.store.put(PREFIX + key, json.dumps(record).encode())
            cluster.recorded_state = cluster.state("a")
            await asyncio.gather(cluster.start_gateway(), cluster.start_node())
            await cluster.launch("a")
            yield cluster


async def test_recorded_groups_keep_their_state(release, restored):
    assert restored.state("a")["generation"] == restored.recorded_state["generation"] + 1
    assert restored.state("a")["answer"] == restored.recorded_state["answer"]
    assert await restored.record("groups/b/hold") == release.fixture("etcd.json")["groups/b/hold"]
    assert restored.state("b")["processes"] == []


async def test_a_recorded_stream_continues(stream, restored):
    seen = Seen(ids=list(stream["seen"]), position=len(stream["seen"]), mark=stream["last_event_id"])
    seen.headers = {"x-infctl-request-id": stream["id"]}
    assert_complete(stream, await come_back(restored.urls["gateway"], seen))


async def test_recorded_chat_continues(release, restored):
    if not release.agent_apis:
        pytest.skip("chats are covered from 0.2.0 on")
    await chat.assert_continues(restored, release.fixture("chat.json"))


async def test_a_recorded_response_and_tool_result_are_served(release, restored):
    if not release.agent_apis:
        pytest.skip("the release has neither")
    keys = "\n".join(release.fixture("etcd.json"))
    (response_id,) = re.findall(r"^responses/(\w+)$", keys, re.MULTILINE)
    (tool_key,) = re.findall(r"^tool-data/(\w+)", keys, re.MULTILINE)
    async with client() as http:
        response = await http.get(f"{restored.urls['gateway']}/v1/responses/resp_{response_id}")
        execution = await http.get(f"{restored.urls['gateway']}/v1/tool-executions/{tool_key}")
    assert response.json()["usage"]["output_tokens"] == 3
    assert execution.json()["result"] == "paid"


async def test_recorded_idempotency_key_joins_stream(stream, restored):
    seen = await watch(restored.urls["gateway"], REQUEST, headers=JOURNALLED)
    assert seen.stream == stream["id"]
    assert_complete(stream, seen)


async def test_requests_are_stored_under_the_same_field_names(release, stream, restored):
    """Readers ignore unknown fields, so a renamed field would silently fall back to its default after an upgrade."""
    headers = JOURNALLED | {"idempotency-key": "another"}
    seen = await watch(restored.urls["gateway"], REQUEST | {"max_tokens": 2}, headers=headers)
    written = release.fixture("etcd.json")[f"prompts/{stream['id']}"]
    assert lost(written, await restored.record(f"prompts/{seen.stream}")) == [".stream", ".created", ".asked.max_new"]


async def test_an_exported_stream_replays(release, restored):
    code, output = await restored.cli(
        "streams", "replay", release.fixtures / "export.json", "--on", "group/a", "--at", "280"
    )
    assert code == 0, output


async def test_routes_headers_and_exit_codes(release, restored):
    released = release.fixture("http.json")
    released["admin GET /metrics"].remove("metric infctl_gateway_head_starts_total counter")  # withdrawn
    assert breaks(released, await exchanges(restored, release)) == []


async def test_launch_is_adopted_from_recorded_state(stream, restored):
    """Point the release's state file at a running engine, since processes cannot be recorded."""
    await restored.stop("node")
    live = restored.state("a")
    state = restored.recorded_state
    of_this_run = ("launch", "generation", "boot_id", "processes", "port", "lease", "started", "container")
    state = state | {name: live[name] for name in of_this_run}
    state["model"] = state["model"] | {"revision": live["model"]["revision"]}  # what the engine reports
    (restored.folder / "node" / "groups" / "a.json").write_text(json.dumps(state))
    await restored.start_node()
    assert await restored.launch("a") == live["launch"]
    assert identity(restored.state("a")) == identity(live)
    seen = await watch(restored.urls["gateway"], REQUEST | {"max_tokens": 20})
    assert seen.ids == stream["all"][:20]
