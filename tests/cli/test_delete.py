"""`infctl delete` requires the name and refuses serving groups and non-empty pools."""

import asyncio

import msgspec

from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import EndpointRecord, Generation, GroupSpec, PoolSpec
from tests.support.processes.command import Run
from tests.support.store.etcd import store_on

KEYS = Keys("deleting")
CLUSTER_ENV = {"INFCTL_CLUSTER": "deleting"}


def test_a_group_and_then_its_pool_are_deleted(infctl: Run, endpoint: str) -> None:
    numbers = dict.fromkeys(("generation", "context_length", "vocab_size", "max_running", "max_queued"), 1)
    words = dict.fromkeys(("node", "url", "model", "revision", "tokenizer", "tokenizer_digest", "launch"), "x")
    serving = msgspec.convert({"group": "a", "pool": "p", **numbers, **words}, EndpointRecord)

    async def prepare() -> None:
        async with store_on(endpoint) as store:
            spec = GroupSpec(name="a", pool="p", node="n", model_path="/m", max_running=1, max_queued=1)
            await store.put(KEYS.pool_spec("p"), encode(PoolSpec(name="p", model="m")))
            await store.put(KEYS.group_spec("a"), encode(spec))
            await store.put(KEYS.group_generation("a"), encode(Generation(generation=1, launch="a-x")))
            await store.put(KEYS.endpoint("a"), encode(serving))

    async def remaining_keys() -> list[str]:
        async with store_on(endpoint) as store:
            return [
                kv.key.removeprefix(KEYS.root) for kv in (await store.range(KEYS.root)).kvs if "events" not in kv.key
            ]

    asyncio.run(prepare())
    for words, code, message in (
        (("pool/p", "--confirm", "p"), 6, "pool/p still has group/a"),
        (("group/a", "--confirm", "a"), 6, "reason: StillServes\n  hint: run infctl drain group/a first"),
        (("group/a", "--force"), 2, "pass --confirm group/a"),
        (("group/a", "--force", "--confirm", "b"), 2, "does not match"),
        (("group/b", "--confirm", "b"), 5, "group/b not found"),
        (("gateway/n", "--confirm", "n"), 2, "is not an address"),
    ):
        process = infctl("delete", *words, **CLUSTER_ENV)
        assert (process.returncode, process.stdout) == (code, ""), process.stderr
        assert message in process.stderr
    assert len(asyncio.run(remaining_keys())) == 4
    process = infctl("delete", "group/a", "--force", "--confirm", "a", "-m", "replaced", **CLUSTER_ENV)
    assert (process.returncode, process.stdout) == (0, "group/a deleted\n")
    assert process.stderr == "warning: model x will not answer until another group serves it\n"
    assert infctl("delete", "pool/p", "--confirm", "pool/p", **CLUSTER_ENV).stdout == "pool/p deleted\n"
    assert asyncio.run(remaining_keys()) == ["endpoints/a", "groups/a/generation"]
    assert "replaced" in infctl("get", "events", "--for", "group/a", **CLUSTER_ENV).stdout
