"""Every etcd version executes random transactions exactly as the in-memory store does."""

import random
from typing import Any

import pytest

from infctl.domain.errors import StoreError
from infctl.ports.store import (
    Compare,
    Delete,
    Get,
    KeyValue,
    Op,
    Put,
    Relation,
    Target,
    TxnResult,
)
from tests.contract.conftest import Backend
from tests.support.store.memory_store import MemoryStore

pytestmark = pytest.mark.timeout(240)


def _random_ops(rng: random.Random, keys: list[str], leases: list[int]) -> list[Op]:
    ops: list[Op] = []
    for _ in range(rng.randrange(5)):
        key = rng.choice(keys)
        is_prefix = rng.random() < 0.2
        match rng.randrange(5):
            case 0 | 1:
                lease = rng.choice([0, 0, *leases])
                keep = rng.random() < 0.2
                ops.append(Put(key, rng.choice([b"", b"1", b"2"]), 0 if keep else lease, keep))
            case 2:
                ops.append(Delete(key[:-1] if is_prefix else key, is_prefix))
            case _:
                ops.append(Get(key[:-1] if is_prefix else key, is_prefix, rng.randrange(3)))
    return ops


def _normalise(result: TxnResult, base: int, leases: list[int]) -> Any:
    def kv(kv: KeyValue) -> Any:
        lease = leases.index(kv.lease) if kv.lease else None
        return kv.key, kv.value, kv.create_revision - base, kv.mod_revision - base, kv.version, lease

    gets = [[kv(stored) for stored in get] for get in result.gets]
    return result.succeeded, result.revision - base, gets, result.deleted


async def test_random_transactions_mean_the_same_as_in_memory(backend: Backend) -> None:
    """The in-memory store is the model: both must answer 300 random transactions alike."""
    rng = random.Random(20261202)
    model = MemoryStore()
    keys = [backend.key(f"{d}/{n}") for d in "ab" for n in "123"]
    sides = []
    for store in (model, backend.store):
        leases = [(await (backend if store is backend.store else store).grant(60)).id for _ in range(2)]
        sides.append((store, (await store.status()).revision, leases))
    outcomes = set()
    for step in range(300):
        seed = rng.random()
        answers = []
        for store, base, leases in sides:
            step_rng = random.Random(seed)
            compares = []
            for _ in range(step_rng.randrange(3)):
                target = step_rng.choice(list(Target))
                relation = step_rng.choice(list(Relation))
                key = step_rng.choice(keys)
                operand: int | bytes = step_rng.choice([0, 1, 2])
                if target in (Target.MOD, Target.CREATE):
                    operand = base + step_rng.randrange(max(1, step))
                elif target is Target.VALUE:
                    operand = step_rng.choice([b"", b"1"])
                elif target is Target.LEASE:
                    operand = step_rng.choice([0, *leases])
                    relation = step_rng.choice([Relation.EQUAL, Relation.NOT_EQUAL])  # ids are not ordered alike
                compares.append(
                    Compare(key[:-1], target, relation, operand, True)
                    if step_rng.random() < 0.2
                    else Compare(key, target, relation, operand)
                )
            try:
                result = await store.txn(
                    compares, _random_ops(step_rng, keys, leases), _random_ops(step_rng, keys, leases)
                )
                answers.append(_normalise(result, base, leases))
            except StoreError as error:
                answers.append(error.reason)
        assert answers[0] == answers[1], f"step {step}"
        outcomes.add(answers[0] if isinstance(answers[0], str) else answers[0][0])
    assert outcomes == {True, False, "InvalidRequest"}
    await model.close()
