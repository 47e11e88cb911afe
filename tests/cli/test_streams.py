"""`infctl streams`, `migrate` and `cancel` against real gateways, daemons and simulated engines."""

import asyncio
import json
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import aiohttp
import jsonschema
import pytest
import pytest_asyncio

from infctl.cli.io import printable
from tests.cli.schemas import FOLDER
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import BIN, Cluster, running
from tests.support.clusters.lenient_timers import lenient_timers
from tests.support.clusters.stream_intents import cancel_stream, migrate_stream
from tests.support.clusters.stream_records import recorded

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(240)]

SIM = ("--sim-decode-seconds", "0.03", "--sim-load-seconds", "0.1")
LONG = 6000


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    """`gw1` asks operators for no token, `gw2` (at `cluster.url`) does."""
    folder = tmp_path_factory.mktemp("cluster")
    async with running(folder, tp=1, sim=SIM, **(timers := lenient_timers(folder))) as cluster:
        for name, text in (
            ("token", "0123456789abcdef\n"),
            ("viewer", "fedcba9876543210\n"),
            ("tokens", "0123456789abcdef\nviewer fedcba9876543210\n"),
        ):
            (cluster.folder / name).write_text(text)
            (cluster.folder / name).chmod(0o600)
        guarded = [*timers["gateway"], "--admin-token-file", str(cluster.folder / "tokens")]
        cluster.open_url = cluster.url  # type: ignore[attr-defined]
        cluster.url, _ = await cluster.spawn_gateway("gw2", "gw2", guarded)
        cluster.env["INFCTL_READ_TOKEN_FILE"] = str(cluster.folder / "token")

        async def is_routed() -> bool:
            return (await cluster.get(cluster.url + "/ready")).get("groups") == ["a", "b"]

        await until(is_routed, 30, "gw2 knows both groups")
        yield cluster


async def infctl(cluster: Cluster, *words: str) -> tuple[int, str, str]:
    return await cluster.cli(*words, timeout=60)


Start = Callable[..., Awaitable[Seen]]


@pytest_asyncio.fixture(loop_scope="module")
async def start(cluster: Cluster) -> AsyncIterator[Start]:
    """Begins a stream and waits until it has `at` tokens; its client goes when the test is over."""
    tasks: list[asyncio.Task[Seen]] = []

    async def begin(
        tokens: int = LONG, at: int = 5, group: str = "a", url: str = "", resume: str = "off", **more: object
    ) -> Seen:
        client = Seen()
        headers = {"x-infctl-resume": resume}
        request = watch(url or cluster.url, body(tokens=tokens, **more), client, group, timeout=200, headers=headers)
        tasks.append(task := asyncio.create_task(request))
        await until(lambda: (client.status and len(client.ids) >= at) or task.done(), 30, f"{at} tokens")
        assert client.error is None
        return client

    yield begin
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def test_show_reports_gateway_state_and_tokens_need_the_admin_token(cluster: Cluster, start: Start) -> None:
    client = await start()
    unguarded = await start(group="b", url=cluster.open_url)  # type: ignore[attr-defined]
    code, out, _ = await infctl(cluster, "streams", "show", f"stream/{client.stream}", "-o", "json")
    assert code == 0
    schema = json.loads((FOLDER / "stream-reports.json").read_text())
    jsonschema.Draft202012Validator(schema).validate(document := json.loads(out))
    (item,) = document["items"]
    gateway_view = item["status"]["gateway"]
    assert (
        5
        <= gateway_view["writtenTokens"][0]
        <= gateway_view["committedTokens"]
        <= gateway_view["receivedTokens"]
        <= gateway_view["mostTokens"]
    )
    assert (gateway_view["migrationLimit"], gateway_view["attempts"][0]["group"], item["status"]["content"]) == (
        3,
        "a",
        None,
    )

    code, out, _ = await infctl(cluster, "streams", "show", client.stream, "--tokens")
    ids = out.split("\nTokens\n  ")[1].split("\n")[0].split()
    assert code == 0 and list(map(int, ids))[:5] == client.ids[:5]
    (event,) = await until(lambda: cluster.events("stream.content-read"), 20, "the reading is recorded")
    assert event.subject == f"stream/{client.stream}" and "@" in event.actor

    cluster.env["INFCTL_READ_TOKEN_FILE"] = str(cluster.folder / "viewer")
    try:
        code, out, err = await infctl(cluster, "streams", "show", client.stream, "--tokens")
        assert (code, out) == (77, "") and "viewer" in err
        code, out, err = await infctl(cluster, "streams", "show", client.stream)
        assert (code, err) == (0, "") and "Positions" in out, "a viewer sees how it stands"
    finally:
        cluster.env["INFCTL_READ_TOKEN_FILE"] = str(cluster.folder / "token")

    assert (await infctl(cluster, "streams", "show", unguarded.stream))[0] == 0
    code, out, err = await infctl(cluster, "streams", "show", unguarded.stream, "--tokens")
    assert (code, out) == (77, "") and "adminTokenFile" in err, "everybody on this host could ask there"
    code, _, err = await infctl(cluster, "streams", "show", "r" + "a" * 26)
    assert code == 5 and "not found" in err


async def test_tail_follows_a_stream_across_a_migration(cluster: Cluster, start: Start) -> None:
    client = await start()
    tail = asyncio.create_task(infctl(cluster, "streams", "tail", client.stream))
    text = asyncio.create_task(infctl(cluster, "streams", "tail", client.stream, "--tokens"))
    command = [str(BIN / "infctl"), "streams", "ls", "--group", "b", "-w", "-o", "json"]
    changes = await asyncio.create_subprocess_exec(*command, env=cluster.env, stdout=asyncio.subprocess.PIPE)
    await wait_for_change(changes, "BOOKMARK")
    await until(lambda: has_followers(cluster, 2), 30, "both follow")
    await migrate_stream(cluster.store, cluster.keys, client.stream, to="b")
    before = len(client.ids)
    await until(lambda: len(client.ids) > before + 20, 20, "it goes on")
    _, out, _ = await infctl(cluster, "streams", "show", client.stream, "-o", "json")
    first, second = json.loads(out)["items"][0]["status"]["gateway"]["attempts"]
    assert first["left"].startswith("moved by") and second["fromToken"] == first["tokens"] > 0
    assert second["group"] == "b" and 0 < second["silenceSeconds"] < 30
    await wait_for_change(changes, "ADDED", client.stream)
    await cancel_stream(cluster.store, cluster.keys, client.stream)
    await wait_for_change(changes, "DELETED", client.stream)
    changes.terminate()
    assert await changes.wait() == 143
    code, out, err = await tail
    assert (code, err) == (0, "")
    assert "on group/a, epoch 1.1" in out and "on group/b, epoch 1.2" in out
    assert out.splitlines()[-1].startswith("ended: cancelled")
    code, out, err = await text
    assert code == 0 and len(out) > 0 and printable(client.text).startswith(out[: len(client.text) - 20]), "only text"
    code, _, err = await infctl(cluster, "streams", "tail", client.stream)
    assert code == 6 and "has ended: CANCELLED" in err


async def wait_for_change(process: asyncio.subprocess.Process, kind: str, stream: str = "") -> None:
    """Read lines of changes until this one."""
    assert process.stdout is not None
    async with asyncio.timeout(60):
        while line := json.loads(await process.stdout.readline()):
            if line["type"] == kind and (not stream or line["object"]["metadata"]["name"] == stream):
                return


async def has_followers(cluster: Cluster, count: int) -> bool:
    return cluster.log("gw2").count("stream.followed") >= count


async def test_export_and_replay_match_on_another_group(cluster: Cluster, start: Start, tmp_path: Path) -> None:
    # one that has ended is kept for its client
    client = await start(60, at=60, resume="on")
    file = tmp_path / "saved.json"
    await until(lambda: client.done, 30, "its end")
    code, out, err = await infctl(cluster, "streams", "export", client.stream, "-f", str(file))
    assert (code, err, file.stat().st_mode & 0o777) == (0, "", 0o600)
    code, out, err = await infctl(cluster, "streams", "replay", str(file), "--on", "group/b")
    assert (code, err) == (0, "") and out == "all 30 tokens after token 30 match on group/b\n"
    document = json.loads(file.read_text())
    document["spec"]["limits"]["extras"] = ["regex"]  # its state cannot be restored, so it is replayed from the start
    document["status"]["tokenIds"][-1] ^= 1
    file.write_text(json.dumps(document))
    code, out, err = await infctl(cluster, "streams", "replay", str(file), "--on", "group/b")
    assert (code, out) == (1, "") and "at token 59, expected id" in err
    code, _, err = await infctl(cluster, "streams", "replay", str(file), "--on", "group/b", "--at", "5")
    assert code == 2 and "grammar" in err
    document["spec"]["revision"] = "another"
    file.write_text(json.dumps(document))
    assert (await infctl(cluster, "streams", "replay", str(file), "--on", "group/b"))[0] == 6
    file.write_text("{}")
    assert (await infctl(cluster, "streams", "replay", str(file), "--on", "group/b"))[0] == 2


async def count_engine_requests(cluster: Cluster, group: str) -> int:
    """Requests that the engine has, by its own count."""
    endpoint = await cluster.endpoint(group)
    key = await cluster.store.get(cluster.keys.secret(group))
    assert endpoint and key
    headers = {"authorization": f"Bearer {json.loads(key.value)['api_key']}"}
    async with aiohttp.ClientSession() as http, http.get(f"{endpoint.url}/v1/loads", headers=headers) as answer:
        loads = (await answer.json())["loads"]
    return sum(load["num_running_reqs"] + load["num_waiting_reqs"] for load in loads)


async def test_migrate_and_cancel_report_one_outcome_per_stream(cluster: Cluster, start: Start) -> None:
    first = await start()
    second = await start()
    unrecoverable = await start(watermark={"enabled": True})
    for client in (first, second, unrecoverable):
        await recorded(cluster, client, "a")
    addresses = [f"stream/{client.stream}" for client in (first, second, unrecoverable)]
    code, out, err = await infctl(cluster, "migrate", *addresses, "--dry-run")
    assert code == 0 and [line.split()[1] for line in out.splitlines()] == ["would", "would", "refused:"], out
    assert "3 streams: 2 can move" in err and "group/b: capacity for" in err
    code, out, err = await infctl(cluster, "migrate", *addresses, "--yes", "--max-concurrent", "1")
    assert code == 7 and "3 streams: 2 migrated, 1 refused" in err
    assert out.count("migrated: to group/b at token") == 2 and f"{addresses[2]} refused: not-recoverable" in out
    code, _, err = await infctl(cluster, "migrate", addresses[2], "--to", "group/b", "--yes")
    assert code == 6 and "1 refused" in err, "nothing of it was done"

    code, out, _ = await infctl(cluster, "cancel", addresses[0], "--yes", "-m", "enough")
    assert code == 0 and out.startswith(f"{addresses[0]} cancelled: at token")
    error = await until(lambda: first.error, 20, "its client hears of it")
    assert error["type"] == "cancelled"

    async def is_aborted() -> bool:
        # the daemon's own question may be there too, which is short
        return await count_engine_requests(cluster, "b") == 1

    await until(is_aborted, 20, "the engine has forgotten it")
    code, out, err = await infctl(cluster, "cancel", addresses[0], "--yes", "-o", "json")
    schema = json.loads((FOLDER / "stream-outcomes.json").read_text())
    jsonschema.Draft202012Validator(schema).validate(document := json.loads(out))
    assert (code, document["items"][0]["status"]["outcome"]) == (6, "ended")
    assert json.loads(err.splitlines()[-1])["error"]["exitCode"] == 6
    code, out, err = await infctl(cluster, "cancel", "group/b", "--yes")
    assert (code, out) == (2, "") and "--confirm group/b" in err
    code, out, _ = await infctl(cluster, "cancel", "group/b", "--client", "anyone", "--confirm", "group/b", "--yes")
    assert code == 0 and out.startswith(f"{addresses[1]} cancelled") and len(out.splitlines()) == 1
    assert (await infctl(cluster, "cancel", "stream/r" + "a" * 26, "--yes"))[0] == 5
    assert (await infctl(cluster, "cancel", "--yes"))[0] == 2, "never all of them by mistake"
    assert unrecoverable.error is None


async def test_every_listing_shows_the_live_position(cluster: Cluster, start: Start) -> None:
    client = await start(at=30)
    await recorded(cluster, client, "a")
    for words in (("streams", "ls"), ("get", "streams")):
        received = len(client.ids)
        _, out, err = await infctl(cluster, *words, "-o", "json")
        (item,) = [item for item in json.loads(out)["items"] if item["metadata"]["name"] == client.stream]
        assert item["status"]["committedTokens"] >= received, err
    _, out, _ = await infctl(cluster, "describe", f"stream/{client.stream}")
    assert int(re.findall(r"(\d+) sent", out)[0]) >= received
