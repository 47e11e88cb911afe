"""`infctl wait`: exit codes, and returning as soon as etcd changes."""

import asyncio

import pytest

from infctl.store.codec import encode
from infctl.store.keys import Keys
from tests.cli.conftest import K, cluster
from tests.cli.shell import infctl as started
from tests.support.processes.command import Run
from tests.support.store.etcd import store_on


@pytest.mark.parametrize(
    ("words", "code", "out", "message"),
    [
        (("group/a",), 0, "group/a Ready\n", ""),
        (("group/a", "node/n1", "--for", "ready"), 0, "group/a Ready\nnode/n1 Ready\n", ""),
        (("groups", "a", "new", "--for", "ready", "--timeout", "1s"), 4, "", "new is not Ready after 1s: NotTakenUp"),
        (("group/a", "--for=condition=Live"), 0, "group/a Live\n", ""),
        (("node/nobody", "--for=deleted"), 0, "node/nobody deleted\n", ""),
        (("group/a", "--for=condition=Ready=False", "--timeout", "1s"), 4, "", "it is Ready"),
        (("group/a", "--generation", "9", "--timeout", "1s"), 4, "", "it is at generation 3"),
        (("group/nobody",), 5, "", "group/nobody not found"),
        (("group/a", "--for=condition=Redy"), 2, "", "did you mean condition=Ready?"),
        (("pool/p", "--for=drained"), 2, "", "condition=Ready[=False], deleted"),
        (("groups",), 2, "", "use group/NAME"),
        (("group/a", "--timeout", "soon"), 2, "", "--timeout"),
    ],
)
def test_exit_codes(infctl: Run, words: tuple[str, ...], code: int, out: str, message: str) -> None:
    process = infctl("wait", *words)
    assert (process.returncode, process.stdout) == (code, out)
    assert message in process.stderr


async def test_wait_returns_when_etcd_changes(endpoint: str) -> None:
    keys = Keys("waited")
    async with store_on(endpoint) as store:
        for key in (K.group_spec("a"), K.group_status("a"), K.node_lease("n1"), K.pool_spec("p")):
            await store.put(key.replace("/golden/", "/waited/"), encode(cluster()[key]))
        async with started(endpoint, "waited", "wait", "group/a", "--timeout", "50s") as process:
            assert process.stderr is not None
            async with asyncio.timeout(40):
                assert b"group/a is not yet Ready: its engine runs, but" in await process.stderr.readline()
                await store.put(keys.endpoint("a"), encode(cluster()[K.endpoint("a")]))
                out, _ = await process.communicate()
            assert (process.returncode, out) == (0, b"group/a Ready\n")
