"""A fault names the process that died first, whichever exit is noticed or reported first."""

import asyncio
import os
import subprocess
from types import SimpleNamespace

import pytest

from infctl.domain.causes import precedence
from infctl.store.codec import decode, encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import FaultNotice, Generation, GroupSpec, LaunchRecord, PoolSpec
from infctl_daemon.node.cluster.fault_notices import FaultNotices
from infctl_daemon.node.cluster.leases import SpareLease
from infctl_daemon.node.cluster.transactions import GroupTransactions
from infctl_daemon.node.launch.exits import exit_of
from infctl_daemon.node.launch.state import Launch
from infctl_daemon.proc import exit_records, procfs
from infctl_daemon.proc.tree import ProcessTree
from tests.support.store.memory_store import MemoryStore

TITLES = ("python -m sglang.launch_server", "sglang::scheduler_TP0", "sglang::scheduler_TP1")
PEER_LOST = "RuntimeError: Connection closed by peer"


def waiting_process():
    return subprocess.Popen(["sh", "-c", "read line; exit 1"], stdin=subprocess.PIPE)


def end(child, code):
    """End it without reaping it. This blocks, so that the event loop does not notice."""
    if code < 0:
        child.kill()
    child.stdin.close()
    os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)


@pytest.mark.parametrize(
    ("exits", "output", "blamed"),
    [
        ({0: -9, 1: 1}, PEER_LOST, 0),
        ({0: -9, 1: -9, 2: -9}, "", 0),
        ({2: -9, 1: 1}, PEER_LOST, 2),
        ({2: -9, 1: 1}, f"Subprocess scheduler_1 (pid=7) crashed with exit code -9.\n{PEER_LOST}", 2),
        ({1: 1}, "", 1),
        ({1: 1, 2: -9, 0: -9}, "SIGQUIT received. It usually means one child failed.", 1),
    ],
    ids=["main killed", "children die with main", "peer killed", "and reported", "alone", "main cleans up"],
)
async def test_on_one_host_when_rank_0_is_noticed_first(tmp_path, exits, output, blamed):
    spec = GroupSpec(name="g", pool="p", node="n", model_path="/m", max_running=1, max_queued=1)
    launch = Launch("g-1", spec, PoolSpec(name="p", model="m"), 1)
    log = exit_records.log_path(tmp_path, launch.name)
    log.parent.mkdir(parents=True, exist_ok=True)
    log.write_text(output)
    children = [waiting_process() for _ in TITLES]
    idents = [procfs.stat(child.pid).ident for child in children]
    launch.tree = ProcessTree(idents[0], lambda _: None)
    try:
        for ident, title in zip(idents, TITLES, strict=True):
            launch.tree.add(ident, title, "" if ident == idents[0] else TITLES[0])
        for n, code in exits.items():
            end(children[n], code)
        noticed = launch.tree.watched[idents[1]]
        noticed.status = exits[1]
        context = SimpleNamespace(state_dir=tmp_path, gpus=SimpleNamespace(xid_of=lambda _: None))
        exited = exit_of(context, launch, noticed)
        assert (exited.pid, exited.title) == (children[blamed].pid, TITLES[blamed])
        assert exited.status == ("signal 9" if exits[blamed] < 0 else "exit code 1")
    finally:
        launch.tree.close()
        for child in children:
            child.stdin.close()
            await asyncio.to_thread(child.wait)


@pytest.mark.parametrize("order", ["ab", "ba"])
@pytest.mark.parametrize("cause", [(-9, ""), (1, "ValueError: a bug")], ids=["killed", "crashed"])
async def test_across_hosts_in_either_order_of_reports(order, cause):
    store = MemoryStore()
    keys = Keys("c")
    await store.put(keys.group_generation("g"), encode(Generation(generation=1, launch="g-1")))
    await store.put(keys.group_launch("g", "g-1"), encode(LaunchRecord(launch="g-1", group="g", node="a")))
    exits = {"a": (1, PEER_LOST), "b": cause}
    notices = []
    for node in order:
        notice = FaultNotices(node, "g").make(
            "g-1", 1, "process-exited", f"rank on {node}", "", precedence(*exits[node])
        )
        await GroupTransactions(store, keys, node, SpareLease(store)).write_fault(notice)
        notices.append(notice)
    stored = decode(FaultNotice, (await store.get(keys.fault("g", "g-1"))).value)
    assert stored.by == "node/b" and stored.evidence.startswith("rank on b")
    assert (stored.fault_id, stored.caused_by) == (notices[0].fault_id, "")
