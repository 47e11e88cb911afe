"""A pool's canary output in a real etcd: two groups confirm it, two outvote one, and each change is one event."""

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
from infctl.store.records.cluster import GroupSpec, KnownAnswer, PoolSpec
from infctl_daemon.engine import identity
from infctl_daemon.engine.canary import Canary, WrongAnswer, arithmetic
from infctl_daemon.engine.client import EngineClient, GenerateResult, SchedulerLoads
from infctl_daemon.engine.identity import ModelIdentity
from tests.support.clusters.noded import model
from tests.support.store.etcd import BINARIES, LiveEtcd, live_etcd, store_on

KEYS = Keys("default")
RIGHT, WRONG, ODD, ROUNDED = ((n,) * 8 for n in (1, 2, 3, 4))


class FixedEngine(EngineClient):
    """An engine that answers what it is told to. The tokens of RIGHT and ROUNDED are nearly tied."""

    def __init__(self, ids: tuple[int, ...]) -> None:
        self.ids = ids
        self.task = ""

    async def loads(self, timeout: float) -> SchedulerLoads:
        return SchedulerLoads((1.0,), 0, 0)

    async def generate(self, input_ids: list[int], tokens: int, rid: str, timeout: float, **_: Any) -> GenerateResult:
        logprob = -0.8 if self.ids in (RIGHT, ROUNDED) else -6.0
        top_logprobs = {RIGHT[0]: logprob, ROUNDED[0]: logprob} | {self.ids[0]: -0.7}
        return GenerateResult(self.ids[:tokens], "", "", top_logprobs=top_logprobs)


@dataclass
class Voting:
    etcd: LiveEtcd
    store: EtcdStore
    model: ModelIdentity
    pool: PoolSpec = field(default_factory=lambda: PoolSpec(name="p", model="tiny"))
    events: list[tuple[str, str]] = field(default_factory=list)

    def canary(self, group: str, ids: tuple[int, ...], **identity_: Any) -> Canary:
        def emit(kind: str, subject: str, *, message: str = "", **fields: Any) -> None:
            assert subject == "pool/p"
            assert fields["group"] == group
            self.events.append((kind, message))

        pool_spec = msgspec.structs.replace(self.pool)
        model_identity = ModelIdentity(**{**{n: getattr(self.model, n) for n in ModelIdentity.__slots__}, **identity_})
        return Canary(FixedEngine(ids), model_identity, pool_spec, f"node-of-{group}", group=group, emit=emit)

    async def check(self, group: str, ids: tuple[int, ...], **identity_: Any) -> WrongAnswer | None:
        return await self.canary(group, ids, **identity_).check(self.store, KEYS, 5.0)

    async def known_answer(self) -> KnownAnswer:
        kv = await self.store.get(KEYS.pool_answer("p"))
        assert kv is not None
        return decode(KnownAnswer, kv.value)

    @property
    def kinds(self) -> list[str]:
        return [kind for kind, _ in self.events]


@pytest.fixture
async def voting(tmp_path: Path) -> AsyncIterator[Voting]:
    async with live_etcd(BINARIES[0], tmp_path / "etcd") as etcd, store_on(etcd.endpoint) as store:
        yield Voting(etcd, store, identity.identify(str(model(tmp_path / "model"))))


async def test_second_group_confirms_the_first_answer(voting: Voting) -> None:
    first = voting.canary("a", RIGHT)
    assert await first.check(voting.store, KEYS, 5.0) is None
    assert (first.expected, first.confirmed) == (RIGHT, False)
    provisional = await voting.known_answer()
    assert (provisional.confirmed, provisional.recorded_by, [v.group for v in provisional.voices]) == (
        False,
        "node/node-of-a",
        ["a"],
    )
    assert await voting.check("a", RIGHT) is None  # its next launch is no second group
    assert not (await voting.known_answer()).confirmed
    assert await voting.check("b", RIGHT) is None
    confirmed = await voting.known_answer()
    assert (confirmed.confirmed, [v.group for v in confirmed.voices], confirmed.recorded_at) == (
        True,
        ["a", "b"],
        provisional.recorded_at,
    )
    assert await voting.check("c", RIGHT) is None
    assert voting.kinds == ["answer.recorded", "answer.confirmed"]


async def test_differing_answer_is_refused_with_evidence(voting: Voting) -> None:
    await voting.check("a", RIGHT)
    for _ in range(2):
        wrong = await voting.check("b", WRONG)
        assert wrong is not None
        assert wrong.why == (
            f"group/b answered {list(WRONG)}, the pool's known answer is {list(RIGHT)}, given only by group/a"
            "; if new settings explain that, change the pool's spec.canary.prompt"
        )
    assert voting.kinds == ["answer.recorded", "answer.differs"]
    assert voting.events[1][1] == (
        f"group/b answered {list(WRONG)}, the known answer is {list(RIGHT)}, given only by group/a"
    )
    await voting.check("c", RIGHT)
    wrong = await voting.check("b", WRONG)
    assert wrong is not None
    assert "agreed by group/a and group/c;" in wrong.why


async def test_answers_are_separate_by_arithmetic(voting: Voting) -> None:
    async def passes(group: str, ids: tuple[int, ...], *args: str) -> bool:
        spec = GroupSpec(
            name=group, pool="p", node="n", model_path="m", max_running=1, max_queued=1, engine_args=list(args),
            template_hash=group,
        )  # fmt: skip
        canary = replace(voting.canary(group, ids), arithmetic=arithmetic(spec))
        return await canary.check(voting.store, KEYS, 5.0) is None

    assert await passes("a", RIGHT) and await passes("b", RIGHT)
    assert not await passes("c", WRONG, "--chunked-prefill-size", "64")
    assert await passes("c", WRONG, "--quantization", "fp8") and await passes("d", WRONG, "--quantization=fp8")
    assert not await passes("e", ODD, "--quantization", "fp8")
    assert not await passes("a", WRONG) and await passes("a", RIGHT), "a revert finds the old answer"


async def test_two_groups_outvote_a_wrong_first(voting: Voting) -> None:
    first = voting.canary("a", WRONG)
    assert await first.check(voting.store, KEYS, 5.0) is None
    assert await voting.check("b", RIGHT) is not None
    assert await first.recheck(5.0) is None  # not outvoted yet: it serves on
    third = voting.canary("c", RIGHT)
    assert await third.check(voting.store, KEYS, 5.0) is None
    assert third.confirmed
    assert await first.recheck(5.0) == WrongAnswer(
        f"group/a answered {list(WRONG)}, the pool's known answer is {list(RIGHT)}, agreed by group/b and group/c"
    )
    assert await voting.check("a", WRONG) is not None
    assert await voting.check("b", RIGHT) is None
    assert voting.kinds == ["answer.recorded", "answer.differs", "answer.confirmed"]
    assert voting.events[-1][1] == f"{list(RIGHT)}, agreed by group/b and group/c; refused: group/a"


async def test_concurrent_groups_confirm_once(voting: Voting) -> None:
    verdicts = await asyncio.gather(*(voting.check(group, RIGHT) for group in "abcdef"))
    assert verdicts == [None] * 6
    assert voting.kinds == ["answer.recorded", "answer.confirmed"]


async def test_concurrent_disagreement_refuses_one(voting: Voting) -> None:
    verdicts = await asyncio.gather(voting.check("a", RIGHT), voting.check("b", WRONG))
    assert sorted(wrong is None for wrong in verdicts) == [False, True]
    assert voting.kinds == ["answer.recorded", "answer.differs"]


async def test_near_ties_at_once_confirm_one_answer(voting: Voting) -> None:
    assert await asyncio.gather(voting.check("a", RIGHT), voting.check("b", ROUNDED)) == [None, None]
    assert voting.kinds == ["answer.recorded", "answer.confirmed"]


async def test_near_ties_outvote_a_wrong_first(voting: Voting) -> None:
    await voting.check("a", WRONG)
    assert await voting.check("b", RIGHT) is not None
    assert await voting.check("c", ROUNDED) is None
    assert (await voting.known_answer()).output_ids == list(RIGHT)


async def test_near_ties_match_stored_and_operator_answers(voting: Voting) -> None:
    await put_legacy_answer(voting)
    assert await voting.check("a", ROUNDED) is None
    assert (await voting.known_answer()).output_ids == list(RIGHT)
    voting.pool = PoolSpec(name="p", model="tiny", canary_answer=list(ROUNDED))
    assert await voting.check("a", RIGHT) is None


@pytest.mark.parametrize(
    "change", [{"canary_prompt": "Another"}, {"canary_answer": list(ODD)}], ids=["prompt", "answer"]
)
async def test_both_sides_of_a_rollout_keep_their_answers(voting: Voting, change: dict[str, Any]) -> None:
    def replica(group: str, ids: tuple[int, ...], **settings: Any) -> Canary:
        return replace(voting.canary(group, ids), arithmetic="same", pool=PoolSpec(name="p", model="tiny", **settings))

    old = replica("a", RIGHT)
    for canary in (old, replica("b", ODD, **change), replica("c", ODD, **change)):
        assert await canary.check(voting.store, KEYS, 5.0) is None
    assert await old.recheck(5.0) is None
    assert await replica("d", WRONG).check(voting.store, KEYS, 5.0) is not None
    assert await replica("d", RIGHT).check(voting.store, KEYS, 5.0) is None
    assert await replica("e", WRONG, **change).check(voting.store, KEYS, 5.0) is not None


async def test_the_operators_answer_needs_no_vote(voting: Voting) -> None:
    await voting.check("a", WRONG)
    await voting.check("b", WRONG)
    voting.pool = PoolSpec(name="p", model="tiny", canary_answer=list(RIGHT))
    wrong = await voting.check("a", WRONG)
    assert wrong is not None
    assert wrong.why.endswith("operator; if new settings explain that, change the pool's spec.canary.answer")
    canary = voting.canary("c", RIGHT)
    assert await canary.check(voting.store, KEYS, 5.0) is None
    assert canary.confirmed
    known = await voting.known_answer()
    assert (known.by_operator, known.confirmed, known.recorded_by) == (True, True, "operator")
    # taken back: the groups begin anew
    voting.pool = PoolSpec(name="p", model="tiny")
    assert await voting.check("a", WRONG) is None
    assert not (await voting.known_answer()).confirmed


async def test_operator_answer_applies_only_to_its_revision(voting: Voting) -> None:
    voting.pool = PoolSpec(name="p", model="tiny", canary_answer=list(RIGHT), canary_revision="another")
    assert await voting.check("a", WRONG) is None
    head = voting.model.revision[:12]
    voting.pool = PoolSpec(name="p", model="tiny", canary_answer=list(RIGHT), canary_revision=head)
    assert await voting.check("a", WRONG) is not None


async def test_a_changed_revision_or_prompt_starts_anew(voting: Voting) -> None:
    await voting.check("a", RIGHT)
    await voting.check("b", RIGHT)
    assert await voting.check("a", ODD, content="newer", legacy="other") is None
    assert ((await voting.known_answer()).revision, (await voting.known_answer()).confirmed) == ("newer", False)
    voting.pool = PoolSpec(name="p", model="tiny", canary_prompt="Another question")
    assert await voting.check("a", WRONG, content="newer", legacy="other") is None
    assert voting.kinds.count("answer.recorded") == 3


async def test_old_record_is_provisional_and_keeps_unknown_fields(voting: Voting) -> None:
    prompt = identity.encode(voting.model.tokenizer, voting.pool.canary_prompt)
    old = {"v": 1, "revision": voting.model.revision, "input_ids": prompt, "output_ids": list(RIGHT),
           "recorded_by": "node/n1", "recorded_at": "then", "from_the_future": 7}  # fmt: skip
    await voting.store.put(KEYS.pool_answer("p"), json.dumps(old).encode())
    assert await voting.check("a", WRONG) is not None
    assert await voting.check("b", RIGHT) is None
    assert not (await voting.known_answer()).confirmed
    assert await voting.check("c", RIGHT) is None
    kv = await voting.store.get(KEYS.pool_answer("p"))
    assert kv is not None
    stored = json.loads(kv.value)
    assert (stored["from_the_future"], stored["recorded_at"], stored["confirmed"]) == (7, "then", True)


async def test_a_model_and_its_fine_tune_keep_their_own_answers(voting: Voting) -> None:
    tuned = {"content": "tuned", "legacy_exact": False}
    for group in "ab":
        assert await voting.check(group, RIGHT) is None
        assert await voting.check(f"tuned-{group}", ODD, **tuned) is None
    assert await voting.check("c", ODD) is not None
    assert await voting.check("tuned-c", RIGHT, **tuned) is not None
    assert voting.kinds.count("answer.recorded") == voting.kinds.count("answer.confirmed") == 2


async def put_legacy_answer(voting: Voting) -> None:
    """Store a confirmed answer as the first release did."""
    prompt = identity.encode(voting.model.tokenizer, voting.pool.canary_prompt)
    old = {"revision": voting.model.legacy, "input_ids": prompt, "output_ids": list(RIGHT), "confirmed": True}
    await voting.store.put(KEYS.pool_answer("p"), json.dumps(old).encode())


async def test_legacy_answer_binds_only_its_model(voting: Voting) -> None:
    await put_legacy_answer(voting)
    assert await voting.check("a", WRONG) is not None  # without an index, the legacy revision covers the bytes
    assert await voting.check("tuned", ODD, content="tuned", legacy_exact=False) is None
    base = voting.canary("base", RIGHT, content="base", legacy_exact=False)
    assert await base.check(voting.store, KEYS, 5.0) is None and base.confirmed


async def test_operator_answer_accepts_a_legacy_revision(voting: Voting) -> None:
    voting.pool = PoolSpec(name="p", model="tiny", canary_answer=list(RIGHT), canary_revision=voting.model.legacy[:12])
    assert await voting.check("a", WRONG) is not None


async def test_store_outage_gives_no_verdict(voting: Voting) -> None:
    running = voting.canary("a", RIGHT)
    await running.check(voting.store, KEYS, 5.0)
    voting.etcd.freeze()
    try:
        with pytest.raises(StoreUnavailable):
            await voting.check("b", RIGHT)
        assert await running.recheck(5.0) is None
    finally:
        voting.etcd.thaw()
    assert await voting.check("b", RIGHT) is None


async def test_short_answer_is_wrong_and_not_recorded(voting: Voting) -> None:
    wrong = await voting.check("a", RIGHT[:3])
    assert wrong is not None
    assert wrong.why == "generated 3 tokens instead of 8"
    assert await voting.store.get(KEYS.pool_answer("p")) is None
