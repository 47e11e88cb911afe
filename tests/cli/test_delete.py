"""`infctl delete` requires the name and refuses serving groups and non-empty pools."""

from __future__ import annotations

import asyncio

import msgspec

from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.records import EndpointRecord, Generation, GroupSpec, PoolSpec
from tests.support.processes.command import Run
from tests.support.store.etcd import store_on

K = Keys("deleting")
WHERE = {"INFCTL_CLUSTER": "deleting"}


def test_a_group_and_then_its_pool_are_deleted(infctl: Run, endpoint: str) -> None:
    numbers = dict.fromkeys(("generation", "context_length", "vocab_size", "max_running", "max_queued"), 1)
    words = dict.fromkeys(("node", "url", "model", "revision", "tokenizer", "tokenizer_digest", "launch"), "x")
    serving = msgspec.convert({"group": "a", "pool": "p", **numbers, **words}, EndpointRecord)

    async def prepare() -> None:
        async with store_on(endpoint) as store:
            spec = GroupSpec(name="a", pool="p", node="n", model_path="/m", max_running=1, max_queued=1)
            await store.put(K.pool_spec("p"), encode(PoolSpec(name="p", model="m")))
            await store.put(K.group_spec("a"), encode(spec))
            await store.put(K.group_generation("a"), encode(Generation(generation=1, launch="a-x")))
            await store.put(K.endpoint("a"), encode(serving))

    async def left() -> list[str]:
        async with store_on(endpoint) as store:
            return [kv.key.removeprefix(K.root) for kv in (await store.range(K.root)).kvs if "events" not in kv.key]

    asyncio.run(prepare())
    for words, code, said in (
        (("pool/p", "--confirm", "p"), 6, "pool/p still has group/a"),
        (("group/a", "--confirm", "a"), 6, "reason: StillServes\n  hint: run infctl drain group/a first"),
        (("group/a", "--force"), 2, "pass --confirm group/a"),
        (("group/a", "--force", "--confirm", "b"), 2, "does not match"),
        (("group/b", "--confirm", "b"), 5, "group/b not found"),
        (("node/n", "--confirm", "n"), 2, "is not an address"),
    ):
        done = infctl("delete", *words, **WHERE)
        assert (done.returncode, done.stdout) == (code, ""), done.stderr
        assert said in done.stderr
    assert len(asyncio.run(left())) == 4
    done = infctl("delete", "group/a", "--force", "--confirm", "a", "-m", "replaced", **WHERE)
    assert (done.returncode, done.stdout, done.stderr) == (0, "group/a deleted\n", "")
    assert infctl("delete", "pool/p", "--confirm", "pool/p", **WHERE).stdout == "pool/p deleted\n"
    assert asyncio.run(left()) == ["endpoints/a", "groups/a/generation"]
    assert "replaced" in infctl("get", "events", "--for", "group/a", **WHERE).stdout
