"""`--watch`: the initial objects, then each change once, as a table and as JSON lines."""

import json
import signal
import time
from typing import Any

import jsonschema
import msgspec
import pytest

from infctl.ports.store import Delete
from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import GroupStatus, StreamRecord
from infctl.store.stamp import now_text
from tests.cli.conftest import K, cluster
from tests.cli.schemas import FOLDER
from tests.cli.shell import infctl, line
from tests.support.processes.command import Run
from tests.support.store.etcd import store_on

LINE = jsonschema.Draft202012Validator(json.loads((FOLDER / "watch-line.json").read_text()))


async def test_groups_as_lines_of_json_and_as_a_table(endpoint: str) -> None:
    keys = Keys("watched")
    status = cluster()[K.group_status("a")]
    assert isinstance(status, GroupStatus)
    async with store_on(endpoint) as store:
        for key in (K.group_spec("a"), K.group_status("a"), K.endpoint("a"), K.node_lease("n1")):
            await store.put(key.replace("/golden/", "/watched/"), encode(cluster()[key]))
        async with (
            infctl(endpoint, "watched", "get", "groups", "-w", "-o", "json") as json_watch,
            infctl(endpoint, "watched", "get", "groups", "-w") as table_watch,
        ):
            changes: list[Any] = [json.loads(await line(json_watch)) for _ in range(2)]
            assert [change["type"] for change in changes] == ["ADDED", "BOOKMARK"]
            head = (await line(table_watch)).split()
            row = (await line(table_watch)).split()
            assert (head[:4], row[1:3]) == (["TIME", "CHANGE", "NAME", "STATUS"], ["a", "Ready"])

            # nothing that a table shows is new in the first one
            for changed in ({"updated_at": "2026-02-02T00:00:00.000Z"}, {"phase": "ending"}):
                status = msgspec.structs.replace(status, **changed)
                await store.put(keys.group_status("a"), encode(status))
                changes.append(json.loads(await line(json_watch)))
            assert changes[-1]["object"]["status"]["phase"] == "Ending"
            assert (await line(table_watch)).split()[1:4] == ["changed", "a", "Ending"]

            await store.txn([], [Delete(keys.group_spec("a")), Delete(keys.group_status("a"))])
            changes.append(json.loads(await line(json_watch)))
            assert [change["type"] for change in changes[2:]] == ["MODIFIED", "MODIFIED", "DELETED"]
            assert (await line(table_watch)).split()[1:3] == ["deleted", "a"]
            for change in changes:
                LINE.validate(change)

            table_watch.send_signal(signal.SIGINT)
            await table_watch.communicate()
            assert table_watch.returncode == 130
            json_watch.send_signal(signal.SIGTERM)
            assert await json_watch.wait() == 143


async def test_stream_appears_once_it_is_old_enough(endpoint: str) -> None:
    keys = Keys("ageing")
    stream = cluster()[K.stream("r2")]
    assert isinstance(stream, StreamRecord)
    async with (
        store_on(endpoint) as store,
        infctl(endpoint, "ageing", "streams", "ls", "--older", "1s", "-w", "-o", "json") as watched,
    ):
        assert json.loads(await line(watched))["type"] == "BOOKMARK"
        began = time.monotonic()  # not before the command runs: its start may take as long as the stream is young
        young = msgspec.structs.replace(stream, started_at=now_text())
        await store.put(keys.stream("r2"), encode(young))
        assert json.loads(await line(watched))["type"] == "ADDED"
        assert time.monotonic() - began > 0.9


def test_invalid_watches_fail_before_any_output(infctl: Run) -> None:
    for words, code, raw in (
        (("get", "groups,nodes", "-w"), 2, "use -o json to watch several"),
        (("get", "groups", "-w", "-o", "yaml"), 2, "one line of JSON per change"),
        (("get", "group/nobody", "-w"), 5, "group/nobody not found"),
        (("streams", "ls", "-w", "--sort-by", "tokens"), 2, "--sort-by cannot be combined with -w"),
        (("events", "--audit", "-w"), 2, "--audit cannot be combined with -w"),
    ):
        process = infctl(*words)
        assert (process.returncode, process.stdout) == (code, ""), words
        assert raw in process.stderr


@pytest.mark.parametrize("words", [["get", "groups"], ["events", "--audit"], ["streams", "ls"]])
def test_json_lines_are_the_items_of_the_list(infctl: Run, words: list[str]) -> None:
    lines = infctl(*words, "-o", "jsonl").stdout.splitlines()
    assert [json.loads(json_line) for json_line in lines] == json.loads(infctl(*words, "-o", "json").stdout)["items"]
