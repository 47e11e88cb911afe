"""`infctl streams`, `migrate` and `cancel` against real gateways, daemons and simulated engines."""

from __future__ import annotations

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
from infctl.view.schema import FOLDER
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
    async with running(folder, tp=1, sim=SIM, **(timers := lenient_timers(folder))) as made:
        for name, text in (
            ("token", "0123456789abcdef\n"),
            ("viewer", "fedcba9876543210\n"),
            ("tokens", "0123456789abcdef\nviewer fedcba9876543210\n"),
        ):
            (made.folder / name).write_text(text)
            (made.folder / name).chmod(0o600)
        guarded = [*timers["gateway"], "--admin-token-file", str(made.folder / "tokens")]
        made.open_url = made.url  # type: ignore[attr-defined]
        made.url, _ = await made.spawn_gateway("gw2", "gw2", guarded)
        made.env["INFCTL_READ_TOKEN_FILE"] = str(made.folder / "token")

        async def routed() -> bool:
            return (await made.get(made.url + "/ready")).get("groups") == ["a", "b"]

        await until(routed, 30, "gw2 knows both groups")
        yield made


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
        seen = Seen()
        headers = {"x-infctl-resume": resume}
        asked = watch(url or cluster.url, body(tokens=tokens, **more), seen, group, timeout=200, headers=headers)
        tasks.append(task := asyncio.create_task(asked))
        await until(lambda: (seen.status and len(seen.ids) >= at) or task.done(), 30, f"{at} tokens")
        assert seen.error is None
        return seen

    yield begin
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def test_show_reports_gateway_state_and_tokens_need_the_admin_token(cluster: Cluster, start: Start) -> None:
    seen, open_one = await start(), await start(group="b", url=cluster.open_url)  # type: ignore[attr-defined]
    code, out, _ = await infctl(cluster, "streams", "show", f"stream/{seen.stream}", "-o", "json")
    assert code == 0
    schema = json.loads((FOLDER / "stream-reports.json").read_text())
    jsonschema.Draft202012Validator(schema).validate(document := json.loads(out))
    (item,) = document["items"]
    word = item["status"]["gateway"]
    assert 5 <= word["writtenTokens"][0] <= word["committedTokens"] <= word["receivedTokens"] <= word["mostTokens"]
    assert (word["migrationLimit"], word["attempts"][0]["group"], item["status"]["content"]) == (3, "a", None)

    code, out, _ = await infctl(cluster, "streams", "show", seen.stream, "--tokens")
    ids = out.split("\nTokens\n  ")[1].split("\n")[0].split()
    assert code == 0 and list(map(int, ids))[:5] == seen.ids[:5]
    (event,) = await until(lambda: cluster.events("stream.content-read"), 20, "the reading is recorded")
    assert event.subject == f"stream/{seen.stream}" and "@" in event.actor

    cluster.env["INFCTL_READ_TOKEN_FILE"] = str(cluster.folder / "viewer")
    try:
        code, out, err = await infctl(cluster, "streams", "show", seen.stream, "--tokens")
        assert (code, out) == (77, "") and "viewer" in err
        code, out, err = await infctl(cluster, "streams", "show", seen.stream)
        assert (code, err) == (0, "") and "Positions" in out, "a viewer sees how it stands"
    finally:
        cluster.env["INFCTL_READ_TOKEN_FILE"] = str(cluster.folder / "token")

    assert (await infctl(cluster, "streams", "show", open_one.stream))[0] == 0
    code, out, err = await infctl(cluster, "streams", "show", open_one.stream, "--tokens")
    assert (code, out) == (77, "") and "adminTokenFile" in err, "everybody on this host could ask there"
    code, _, err = await infctl(cluster, "streams", "show", "r" + "a" * 26)
    assert code == 5 and "not found" in err


async def test_tail_follows_a_stream_across_a_migration(cluster: Cluster, start: Start) -> None:
    seen = await start()
    tail = asyncio.create_task(infctl(cluster, "streams", "tail", seen.stream))
    text = asyncio.create_task(infctl(cluster, "streams", "tail", seen.stream, "--tokens"))
    command = [str(BIN / "infctl"), "streams", "ls", "--group", "b", "-w", "-o", "json"]
    changes = await asyncio.create_subprocess_exec(*command, env=cluster.env, stdout=asyncio.subprocess.PIPE)
    await told(changes, "BOOKMARK")
    await until(lambda: following(cluster, 2), 30, "both follow")
    await migrate_stream(cluster.store, cluster.keys, seen.stream, to="b")
    before = len(seen.ids)
    await until(lambda: len(seen.ids) > before + 20, 20, "it goes on")
    _, out, _ = await infctl(cluster, "streams", "show", seen.stream, "-o", "json")
    first, second = json.loads(out)["items"][0]["status"]["gateway"]["attempts"]
    assert first["left"].startswith("moved by") and second["fromToken"] == first["tokens"] > 0
    assert second["group"] == "b" and 0 < second["silenceSeconds"] < 30
    await told(changes, "ADDED", seen.stream)
    await cancel_stream(cluster.store, cluster.keys, seen.stream)
    await told(changes, "DELETED", seen.stream)
    changes.terminate()
    assert await changes.wait() == 143
    code, out, err = await tail
    assert (code, err) == (0, "")
    assert "on group/a, epoch 1.1" in out and "on group/b, epoch 1.2" in out
    assert out.splitlines()[-1].startswith("ended: cancelled")
    code, out, err = await text
    assert code == 0 and len(out) > 0 and printable(seen.text).startswith(out[: len(seen.text) - 20]), "only text"
    code, _, err = await infctl(cluster, "streams", "tail", seen.stream)
    assert code == 6 and "has ended: CANCELLED" in err


async def told(process: asyncio.subprocess.Process, kind: str, stream: str = "") -> None:
    """Read lines of changes until this one."""
    assert process.stdout is not None
    async with asyncio.timeout(60):
        while line := json.loads(await process.stdout.readline()):
            if line["type"] == kind and (not stream or line["object"]["metadata"]["name"] == stream):
                return


async def following(cluster: Cluster, count: int) -> bool:
    return cluster.log("gw2").count("stream.followed") >= count


async def test_export_and_replay_match_on_another_group(cluster: Cluster, start: Start, tmp_path: Path) -> None:
    # one that has ended is kept for its client
    seen = await start(60, at=60, resume="on")
    file = tmp_path / "saved.json"
    await until(lambda: seen.done, 30, "its end")
    code, out, err = await infctl(cluster, "streams", "export", seen.stream, "-f", str(file))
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


async def on_engine(cluster: Cluster, group: str) -> int:
    """Requests that the engine has, by its own count."""
    endpoint = await cluster.endpoint(group)
    key = await cluster.store.get(cluster.keys.secret(group))
    assert endpoint and key
    headers = {"authorization": f"Bearer {json.loads(key.value)['api_key']}"}
    async with aiohttp.ClientSession() as http, http.get(f"{endpoint.url}/v1/loads", headers=headers) as answer:
        loads = (await answer.json())["loads"]
    return sum(one["num_running_reqs"] + one["num_waiting_reqs"] for one in loads)


async def test_migrate_and_cancel_report_one_outcome_per_stream(cluster: Cluster, start: Start) -> None:
    first = await start()
    second = await start()
    bound = await start(watermark={"enabled": True})
    for seen in (first, second, bound):
        await recorded(cluster, seen, "a")
    mine = [f"stream/{seen.stream}" for seen in (first, second, bound)]
    code, out, err = await infctl(cluster, "migrate", *mine, "--dry-run")
    assert code == 0 and [line.split()[1] for line in out.splitlines()] == ["would", "would", "refused:"], out
    assert "3 streams: 2 can move" in err and "group/b: capacity for" in err
    code, out, err = await infctl(cluster, "migrate", *mine, "--yes", "--max-concurrent", "1")
    assert code == 7 and "3 streams: 2 migrated, 1 refused" in err
    assert out.count("migrated: to group/b at token") == 2 and f"{mine[2]} refused: not-recoverable" in out
    code, _, err = await infctl(cluster, "migrate", mine[2], "--to", "group/b", "--yes")
    assert code == 6 and "1 refused" in err, "nothing of it was done"

    code, out, _ = await infctl(cluster, "cancel", mine[0], "--yes", "-m", "enough")
    assert code == 0 and out.startswith(f"{mine[0]} cancelled: at token")
    error = await until(lambda: first.error, 20, "its client hears of it")
    assert error["type"] == "cancelled"

    async def forgotten() -> bool:
        return await on_engine(cluster, "b") == 1  # the daemon's own question may be there too, which is short

    await until(forgotten, 20, "the engine has forgotten it")
    code, out, err = await infctl(cluster, "cancel", mine[0], "--yes", "-o", "json")
    schema = json.loads((FOLDER / "stream-outcomes.json").read_text())
    jsonschema.Draft202012Validator(schema).validate(document := json.loads(out))
    assert (code, document["items"][0]["status"]["outcome"]) == (6, "ended")
    assert json.loads(err.splitlines()[-1])["error"]["exitCode"] == 6
    code, out, err = await infctl(cluster, "cancel", "group/b", "--yes")
    assert (code, out) == (2, "") and "--confirm group/b" in err
    code, out, _ = await infctl(cluster, "cancel", "group/b", "--client", "anyone", "--confirm", "group/b", "--yes")
    assert code == 0 and out.startswith(f"{mine[1]} cancelled") and len(out.splitlines()) == 1
    assert (await infctl(cluster, "cancel", "stream/r" + "a" * 26, "--yes"))[0] == 5
    assert (await infctl(cluster, "cancel", "--yes"))[0] == 2, "never all of them by mistake"
    assert bound.error is None


async def test_every_listing_shows_the_live_position(cluster: Cluster, start: Start) -> None:
    seen = await start(at=30)
    await recorded(cluster, seen, "a")
    for words in (("streams", "ls"), ("get", "streams")):
        received = len(seen.ids)
        _, out, err = await infctl(cluster, *words, "-o", "json")
        (item,) = [item for item in json.loads(out)["items"] if item["metadata"]["name"] == seen.stream]
        assert item["status"]["committedTokens"] >= received, err
    _, out, _ = await infctl(cluster, "describe", f"stream/{seen.stream}")
    assert int(re.findall(r"(\d+) sent", out)[0]) >= received
