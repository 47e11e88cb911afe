"""Today's daemon and gateway take over what release 0.1.0 left running or stored, and serve its HTTP interface."""

import asyncio
import json
import re
import socket
from datetime import UTC, datetime, timedelta

import pytest
import pytest_asyncio

from tests.compat import release
from tests.compat.exchanges import exchanges
from tests.compat.interface import breaks
from tests.compat.release import FIXTURES, PREFIX, REQUEST, TODAY, fixture, lost
from tests.support.stream_client import PATIENCE, Seen, come_back, until, watch

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module")]

STREAM = fixture("stream.json")
LEASED = re.compile("(endpoints|secrets|gateways|faults)/|nodes/n1/lease")  # gone once their owners are


def assert_complete(seen):
    """Check against the release's uninterrupted run that no token was lost or repeated."""
    assert (seen.error, seen.broken, seen.done) == (None, [], True)
    assert seen.ids == STREAM["all"]
    assert seen.usage["completion_tokens"] == len(seen.ids)
    assert seen.response_ids == {f"cmpl-{seen.stream}"}


def identity(state):
    return state["launch"], state["generation"], sorted((p["pid"], p["start"]) for p in state["processes"])


async def test_upgrade_in_place_keeps_the_launch_and_a_journalled_stream(tmp_path):
    if not release.export(tmp_path / "release"):
        pytest.skip(f"git history does not have {release.COMMIT}; the tests on recorded data cover the upgrade")
    async with release.running(tmp_path, tmp_path / "release") as cluster:
        await asyncio.gather(cluster.start_node(), cluster.start_gateway(), cluster.apply("a"))
        launch = await cluster.launch("a")
        before = cluster.state("a")
        assert before.keys() == fixture("node/groups/a.json").keys(), "this is not the release's daemon"
        seen = await cluster.interrupted_stream()

        # In the runbook's order: the gateway first, then the daemon, while the stream continues.
        cluster.install(TODAY)
        await cluster.start_gateway()
        assert await cluster.launch("a") == launch
        had = len(seen.ids)
        reading = asyncio.create_task(come_back(cluster.urls["gateway"], seen))
        await until(lambda: len(seen.ids) > had or reading.done(), PATIENCE, "the stream continues")
        await cluster.stop("node")
        await cluster.start_node()
        assert_complete(await reading)
        assert await cluster.launch("a") == launch
        assert identity(cluster.state("a")) == identity(before)
        assert (await cluster.record("groups/a/status"))["restarts"] == 0
        assert (await cluster.record("groups/a/status"))["launch_hash"]
        _, listed = await cluster.cli("get", "group/a", "-o", "json")
        assert json.loads(listed)["items"][0]["status"]["outdated"] is False

        # The adopted launch is supervised, and its streams continue on a launch of today's code.
        seen = Seen()
        reading = asyncio.create_task(watch(cluster.urls["gateway"], REQUEST, seen))
        await until(lambda: seen.ids or reading.done(), PATIENCE, "a token")
        cluster.kill_rank("a")
        assert_complete(await reading)
        await cluster.launch("a", other_than=launch)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def restored(tmp_path_factory):
    """Run today's code on the recorded etcd and state folder, as after a reboot into the new version."""
    folder = tmp_path_factory.mktemp("restored")
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))

        def localised(file):
            text = re.sub(r"127\.0\.0\.1:\d+", f"127.0.0.1:{refusing.getsockname()[1]}", file.read_text())
            return text.replace(release.ROOT, str(folder))

        for file in (FIXTURES / "node").rglob("*.json"):
            (folder / file.relative_to(FIXTURES)).parent.mkdir(parents=True, exist_ok=True)
            (folder / file.relative_to(FIXTURES)).write_text(localised(file))
        records = json.loads(localised(FIXTURES / "etcd.json"))
        now = datetime.now(UTC)
        for field, at in (("started_at", now), ("updated_at", now), ("deadline_at", now + timedelta(minutes=10))):
            records[f"streams/{STREAM['id']}"][field] = at.isoformat(timespec="milliseconds").replace("+00:00", "Z")
        async with release.running(folder, TODAY) as cluster:
            for key, record in records.items():
                if not LEASED.match(key):
                    await cluster.store.put(PREFIX + key, json.dumps(record).encode())
            cluster.recorded_state = cluster.state("a")
            await asyncio.gather(cluster.start_gateway(), cluster.start_node())
            await cluster.launch("a")
            yield cluster


async def test_recorded_groups_keep_their_generation_known_answer_and_drain(restored):
    assert restored.state("a")["generation"] == restored.recorded_state["generation"] + 1
    assert restored.state("a")["answer"] == restored.recorded_state["answer"]
    assert await restored.record("groups/b/hold") == fixture("etcd.json")["groups/b/hold"]
    assert restored.state("b")["processes"] == []


async def test_a_recorded_stream_continues(restored):
    seen = Seen(ids=list(STREAM["seen"]), position=len(STREAM["seen"]), mark=STREAM["last_event_id"])
    seen.headers = {"x-infctl-request-id": STREAM["id"]}
    assert_complete(await come_back(restored.urls["gateway"], seen))


async def test_a_retry_with_a_recorded_idempotency_key_joins_its_stream(restored):
    seen = await watch(restored.urls["gateway"], REQUEST, headers=release.JOURNALLED)
    assert seen.stream == STREAM["id"]
    assert_complete(seen)


async def test_requests_are_stored_under_the_same_field_names(restored):
    """Readers ignore unknown fields, so a renamed field would silently fall back to its default after an upgrade."""
    headers = release.JOURNALLED | {"idempotency-key": "another"}
    seen = await watch(restored.urls["gateway"], REQUEST | {"max_tokens": 2}, headers=headers)
    written = fixture("etcd.json")[f"prompts/{STREAM['id']}"]
    assert lost(written, await restored.record(f"prompts/{seen.stream}")) == [".stream", ".created", ".asked.max_new"]


async def test_an_exported_stream_replays(restored):
    code, output = await restored.cli("streams", "replay", FIXTURES / "export.json", "--on", "group/a", "--at", "280")
    assert code == 0, output


async def test_routes_headers_and_exit_codes(restored):
    assert breaks(fixture("http.json"), await exchanges(restored)) == []


async def test_a_running_launch_is_adopted_from_a_recorded_state_file(restored):
    """Point the release's state file at a running engine, since processes cannot be recorded."""
    await restored.stop("node")
    live, state = restored.state("a"), restored.recorded_state
    of_this_run = ("launch", "generation", "boot_id", "processes", "port", "lease", "started", "container")
    state = state | {name: live[name] for name in of_this_run}
    state["model"] = state["model"] | {"revision": live["model"]["revision"]}  # what the engine reports
    (restored.folder / "node" / "groups" / "a.json").write_text(json.dumps(state))
    await restored.start_node()
    assert await restored.launch("a") == live["launch"]
    assert identity(restored.state("a")) == identity(live)
    seen = await watch(restored.urls["gateway"], REQUEST | {"max_tokens": 20})
    assert seen.ids == STREAM["all"][:20]
