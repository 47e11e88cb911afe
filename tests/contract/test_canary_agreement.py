"""A pool's canary output in a real etcd: two groups confirm it, two outvote one, and each change is one event."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import msgspec
import pytest

from infctl.adapters.etcd import EtcdStore
from infctl.domain.errors import StoreUnavailable
from infctl.store.codec import decode
from infctl.store.keys import Keys
from infctl.store.records import GroupSpec, KnownAnswer, PoolSpec
from infctl_daemon.engine import identity
from infctl_daemon.engine.canary import Canary, WrongAnswer, arithmetic
from infctl_daemon.engine.client import EngineClient, GenerateResult, SchedulerLoads
from infctl_daemon.engine.identity import ModelIdentity
from tests.support.clusters.noded import model
from tests.support.store.etcd import BINARIES, LiveEtcd, live_etcd, store_on

KEYS = Keys("default")
RIGHT, WRONG, ODD, ROUNDED = ((n,) * 8 for n in (1, 2, 3, 4))


class Says(EngineClient):
    """An engine that answers what it is told to. The tokens of RIGHT and ROUNDED are nearly tied."""

    def __init__(self, ids: tuple[int, ...]) -> None:
        self.ids = ids

    async def loads(self, timeout: float) -> SchedulerLoads:
        return SchedulerLoads((1.0,), 0, 0)

    async def generate(self, input_ids: list[int], tokens: int, rid: str, timeout: float, **_: Any) -> GenerateResult:
        logprob = -0.8 if self.ids in (RIGHT, ROUNDED) else -6.0
        top_logprobs = {RIGHT[0]: logprob, ROUNDED[0]: logprob} | {self.ids[0]: -0.7}
        return GenerateResult(self.ids[:tokens], "", "", top_logprobs=top_logprobs)


@dataclass
class World:
    etcd: LiveEtcd
    store: EtcdStore
    model: ModelIdentity
    pool: PoolSpec = field(default_factory=lambda: PoolSpec(name="p", model="tiny"))
    told: list[tuple[str, str]] = field(default_factory=list)

    def canary(self, group: str, ids: tuple[int, ...], **identity_: Any) -> Canary:
        def say(kind: str, subject: str, *, message: str = "", **fields: Any) -> None:
            assert subject == "pool/p"
            assert fields["group"] == group
            self.told.append((kind, message))

        one = msgspec.structs.replace(self.pool)
        found = ModelIdentity(**{**{n: getattr(self.model, n) for n in ModelIdentity.__slots__}, **identity_})
        return Canary(Says(ids), found, one, f"node-of-{group}", group=group, emit=say)

    async def check(self, group: str, ids: tuple[int, ...], **identity_: Any) -> WrongAnswer | None:
        return await self.canary(group, ids, **identity_).check(self.store, KEYS, 5.0)

    async def known(self) -> KnownAnswer:
        kv = await self.store.get(KEYS.pool_answer("p"))
        assert kv is not None
        return decode(KnownAnswer, kv.value)

    @property
    def kinds(self) -> list[str]:
        return [kind for kind, _ in self.told]


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[World]:
    async with live_etcd(BINARIES[0], tmp_path / "etcd") as etcd, store_on(etcd.endpoint) as store:
        yield World(etcd, store, identity.identify(str(model(tmp_path / "model"))))


async def test_the_first_answer_is_provisional_and_a_second_group_confirms_it(world: World) -> None:
    first = world.canary("a", RIGHT)
    assert await first.check(world.store, KEYS, 5.0) is None
    assert (first.expected, first.confirmed) == (RIGHT, False)
    alone = await world.known()
    assert (alone.confirmed, alone.recorded_by, [v.group for v in alone.voices]) == (False, "node/node-of-a", ["a"])
    assert await world.check("a", RIGHT) is None  # its next launch is no second group
    assert not (await world.known()).confirmed
    assert await world.check("b", RIGHT) is None
    both = await world.known()
    assert (both.confirmed, [v.group for v in both.voices], both.recorded_at) == (True, ["a", "b"], alone.recorded_at)
    assert await world.check("c", RIGHT) is None
    assert world.kinds == ["answer.recorded", "answer.confirmed"]


async def test_one_that_differs_is_refused_and_the_evidence_names_both(world: World) -> None:
    await world.check("a", RIGHT)
    for _ in range(2):
        wrong = await world.check("b", WRONG)
        assert wrong is not None
        assert wrong.why == (
            f"group/b answered {list(WRONG)}, the pool's known answer is {list(RIGHT)}, given only by group/a"
            "; if new settings explain that, change the pool's spec.canary.prompt"
        )
    assert world.kinds == ["answer.recorded", "answer.differs"]
    assert world.told[1][1] == (
        f"group/b answered {list(WRONG)}, the known answer is {list(RIGHT)}, given only by group/a"
    )
    await world.check("c", RIGHT)
    wrong = await world.check("b", WRONG)
    assert wrong is not None
    assert "agreed by group/a and group/c;" in wrong.why


async def test_a_template_has_its_own_answer_only_if_its_arithmetic_differs(world: World) -> None:
    async def passes(group: str, ids: tuple[int, ...], *args: str) -> bool:
        spec = GroupSpec(
            name=group, pool="p", node="n", model_path="m", max_running=1, max_queued=1, engine_args=list(args),
            template_hash=group,
        )  # fmt: skip
        canary = replace(world.canary(group, ids), arithmetic=arithmetic(spec))
        return await canary.check(world.store, KEYS, 5.0) is None

    assert await passes("a", RIGHT) and await passes("b", RIGHT)
    assert not await passes("c", WRONG, "--chunked-prefill-size", "64")
    assert await passes("c", WRONG, "--quantization", "fp8") and await passes("d", WRONG, "--quantization=fp8")
    assert not await passes("e", ODD, "--quantization", "fp8")
    assert not await passes("a", WRONG) and await passes("a", RIGHT), "a revert finds the old answer"


async def test_two_that_agree_outvote_a_wrong_first_whose_next_checked_canary_fails(world: World) -> None:
    first = world.canary("a", WRONG)
    assert await first.check(world.store, KEYS, 5.0) is None
    assert await world.check("b", RIGHT) is not None
    assert await first.recheck(5.0) is None  # not outvoted yet: it serves on
    third = world.canary("c", RIGHT)
    assert await third.check(world.store, KEYS, 5.0) is None
    assert third.confirmed
    assert await first.recheck(5.0) == WrongAnswer(
        f"group/a answered {list(WRONG)}, the pool's known answer is {list(RIGHT)}, agreed by group/b and group/c"
    )
    assert await world.check("a", WRONG) is not None
    assert await world.check("b", RIGHT) is None
    assert world.kinds == ["answer.recorded", "answer.differs", "answer.confirmed"]
    assert world.told[-1][1] == f"{list(RIGHT)}, agreed by group/b and group/c; refused: group/a"


async def test_groups_that_start_at_once_agree_with_one_recorded_and_one_confirmed(world: World) -> None:
    found = await asyncio.gather(*(world.check(group, RIGHT) for group in "abcdef"))
    assert found == [None] * 6
    assert world.kinds == ["answer.recorded", "answer.confirmed"]


async def test_of_two_that_differ_and_start_at_once_one_is_refused(world: World) -> None:
    found = await asyncio.gather(world.check("a", RIGHT), world.check("b", WRONG))
    assert sorted(wrong is None for wrong in found) == [False, True]
    assert world.kinds == ["answer.recorded", "answer.differs"]


async def test_near_ties_at_once_confirm_one_answer(world: World) -> None:
    assert await asyncio.gather(world.check("a", RIGHT), world.check("b", ROUNDED)) == [None, None]
    assert world.kinds == ["answer.recorded", "answer.confirmed"]


async def test_near_ties_outvote_a_wrong_first(world: World) -> None:
    await world.check("a", WRONG)
    assert await world.check("b", RIGHT) is not None
    assert await world.check("c", ROUNDED) is None
    assert (await world.known()).output_ids == list(RIGHT)


async def test_near_ties_match_stored_and_operator_answers(world: World) -> None:
    await put_legacy_answer(world)
    assert await world.check("a", ROUNDED) is None
    assert (await world.known()).output_ids == list(RIGHT)
    world.pool = PoolSpec(name="p", model="tiny", canary_answer=list(ROUNDED))
    assert await world.check("a", RIGHT) is None


@pytest.mark.parametrize(
    "change", [{"canary_prompt": "Another"}, {"canary_answer": list(ODD)}], ids=["prompt", "answer"]
)
async def test_both_sides_of_a_rollout_keep_their_answers(world: World, change: dict[str, Any]) -> None:
    def replica(group: str, ids: tuple[int, ...], **settings: Any) -> Canary:
        return replace(world.canary(group, ids), arithmetic="same", pool=PoolSpec(name="p", model="tiny", **settings))

    old = replica("a", RIGHT)
    for canary in (old, replica("b", ODD, **change), replica("c", ODD, **change)):
        assert await canary.check(world.store, KEYS, 5.0) is None
    assert await old.recheck(5.0) is None
    assert await replica("d", WRONG).check(world.store, KEYS, 5.0) is not None
    assert await replica("d", RIGHT).check(world.store, KEYS, 5.0) is None
    assert await replica("e", WRONG, **change).check(world.store, KEYS, 5.0) is not None


async def test_the_operators_answer_needs_no_vote(world: World) -> None:
    await world.check("a", WRONG)
    await world.check("b", WRONG)
    world.pool = PoolSpec(name="p", model="tiny", canary_answer=list(RIGHT))
    wrong = await world.check("a", WRONG)
    assert wrong is not None
    assert wrong.why.endswith("operator; if new settings explain that, change the pool's spec.canary.answer")
    one = world.canary("c", RIGHT)
    assert await one.check(world.store, KEYS, 5.0) is None
    assert one.confirmed
    known = await world.known()
    assert (known.by_operator, known.confirmed, known.recorded_by) == (True, True, "operator")
    # taken back: the groups begin anew
    world.pool = PoolSpec(name="p", model="tiny")
    assert await world.check("a", WRONG) is None
    assert not (await world.known()).confirmed


async def test_an_operators_answer_for_another_revision_says_nothing_about_this_one(world: World) -> None:
    world.pool = PoolSpec(name="p", model="tiny", canary_answer=list(RIGHT), canary_revision="another")
    assert await world.check("a", WRONG) is None
    head = world.model.revision[:12]
    world.pool = PoolSpec(name="p", model="tiny", canary_answer=list(RIGHT), canary_revision=head)
    assert await world.check("a", WRONG) is not None


async def test_a_changed_revision_or_prompt_starts_anew(world: World) -> None:
    await world.check("a", RIGHT)
    await world.check("b", RIGHT)
    assert await world.check("a", ODD, content="newer", legacy="other") is None
    assert ((await world.known()).revision, (await world.known()).confirmed) == ("newer", False)
    world.pool = PoolSpec(name="p", model="tiny", canary_prompt="Another question")
    assert await world.check("a", WRONG, content="newer", legacy="other") is None
    assert world.kinds.count("answer.recorded") == 3


async def test_fields_of_a_newer_version_survive_and_an_older_record_is_provisional(world: World) -> None:
    prompt = identity.encode(world.model.tokenizer, world.pool.canary_prompt)
    old = {"v": 1, "revision": world.model.revision, "input_ids": prompt, "output_ids": list(RIGHT),
           "recorded_by": "node/n1", "recorded_at": "then", "from_the_future": 7}  # fmt: skip
    await world.store.put(KEYS.pool_answer("p"), json.dumps(old).encode())
    assert await world.check("a", WRONG) is not None
    assert await world.check("b", RIGHT) is None
    assert not (await world.known()).confirmed
    assert await world.check("c", RIGHT) is None
    kv = await world.store.get(KEYS.pool_answer("p"))
    assert kv is not None
    found = json.loads(kv.value)
    assert (found["from_the_future"], found["recorded_at"], found["confirmed"]) == (7, "then", True)


async def test_a_model_and_its_fine_tune_keep_their_own_answers(world: World) -> None:
    tuned = {"content": "tuned", "legacy_exact": False}
    for group in "ab":
        assert await world.check(group, RIGHT) is None
        assert await world.check(f"tuned-{group}", ODD, **tuned) is None
    assert await world.check("c", ODD) is not None
    assert await world.check("tuned-c", RIGHT, **tuned) is not None
    assert world.kinds.count("answer.recorded") == world.kinds.count("answer.confirmed") == 2


async def put_legacy_answer(world: World) -> None:
    """Store a confirmed answer as the first release did."""
    prompt = identity.encode(world.model.tokenizer, world.pool.canary_prompt)
    old = {"revision": world.model.legacy, "input_ids": prompt, "output_ids": list(RIGHT), "confirmed": True}
    await world.store.put(KEYS.pool_answer("p"), json.dumps(old).encode())


async def test_a_legacy_answer_binds_only_the_model_that_it_can_be_about(world: World) -> None:
    await put_legacy_answer(world)
    assert await world.check("a", WRONG) is not None  # without an index, the legacy revision covers the bytes
    assert await world.check("tuned", ODD, content="tuned", legacy_exact=False) is None
    base = world.canary("base", RIGHT, content="base", legacy_exact=False)
    assert await base.check(world.store, KEYS, 5.0) is None and base.confirmed


async def test_an_adopted_launch_carries_the_legacy_answer_over_to_its_content_revision(world: World) -> None:
    await put_legacy_answer(world)
    adopted = world.canary("a", RIGHT, revision=world.model.legacy, content="", legacy="")
    adopted.resume(RIGHT, world.store, KEYS)
    await adopted.carry_over(replace(world.model, revision=world.model.legacy, legacy_exact=False))
    assert await world.check("b", WRONG, legacy_exact=False) is not None


async def test_an_operators_answer_pinned_to_a_legacy_revision_still_applies(world: World) -> None:
    world.pool = PoolSpec(name="p", model="tiny", canary_answer=list(RIGHT), canary_revision=world.model.legacy[:12])
    assert await world.check("a", WRONG) is not None


async def test_a_store_that_does_not_answer_neither_passes_nor_fails_anyone(world: World) -> None:
    running = world.canary("a", RIGHT)
    await running.check(world.store, KEYS, 5.0)
    world.etcd.freeze()
    try:
        with pytest.raises(StoreUnavailable):
            await world.check("b", RIGHT)
        assert await running.recheck(5.0) is None
    finally:
        world.etcd.thaw()
    assert await world.check("b", RIGHT) is None


async def test_a_short_answer_is_wrong_and_recorded_by_nobody(world: World) -> None:
    wrong = await world.check("a", RIGHT[:3])
    assert wrong is not None
    assert wrong.why == "generated 3 tokens instead of 8"
    assert await world.store.get(KEYS.pool_answer("p")) is None
