"""Stores the pool's known canary answer. Each group's vote is counted once, by compare-and-swap.

Every revision has its own answer, so a model and its fine-tune can share a pool. So has every prompt and length, so
both sides of a rollout keep theirs. Unknown fields are preserved.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from msgspec.structs import replace

from infctl.domain.errors import EngineError
from infctl.domain.group.canary_quorum import Quorum, Vote, VoteEffect, VoteResult, candidate_answers, count_vote
from infctl.ports.store import Compare, Get, Put, Store
from infctl.store.codec import BadRecord, Stored, decode_stored, encode
from infctl.store.records.cluster import KnownAnswer
from infctl.store.records.cluster import Voice as VoiceRecord
from infctl.store.stamp import now_text

_MAX_TRIES = 8
MAX_ANSWERS = 16

# checks whether the voting engine gives this answer, apart from near ties
Matches = Callable[[tuple[int, ...]], Awaitable[bool]]


@dataclass(frozen=True, slots=True)
class CanaryRequest:
    """The inputs that an answer belongs to."""

    revision: str
    input_ids: tuple[int, ...]
    tokens: int
    legacy: str = ""  # see `identity.ModelIdentity`
    legacy_exact: bool = False


def _from_voice(voice: VoiceRecord) -> Vote:
    return Vote(voice.group, tuple(voice.output_ids), voice.at, voice.started_at)


def _to_voice(vote: Vote) -> VoiceRecord:
    return VoiceRecord(group=vote.group, output_ids=list(vote.ids), at=vote.at, started_at=vote.started_at)


def from_record(record: KnownAnswer) -> Quorum:
    return Quorum(
        tuple(record.output_ids),
        record.confirmed,
        record.by_operator,
        tuple(map(_from_voice, record.voices)),
        tuple(map(_from_voice, record.refused)),
    )


def to_record(answers: Quorum, request: CanaryRequest, writer: str, recorded_at: str) -> KnownAnswer:
    return KnownAnswer(
        revision=request.revision,
        input_ids=list(request.input_ids),
        output_ids=list(answers.ids),
        confirmed=answers.confirmed,
        by_operator=answers.by_operator,
        voices=list(map(_to_voice, answers.voices)),
        refused=list(map(_to_voice, answers.refused)),
        recorded_by="operator" if answers.by_operator else writer,
        recorded_at=recorded_at,
    )


def _entry_key(entry: KnownAnswer) -> tuple[str, tuple[int, ...], int]:
    return entry.revision, tuple(entry.input_ids), len(entry.output_ids)


def _put_first(first: KnownAnswer, entries: list[KnownAnswer]) -> list[KnownAnswer]:
    return [first, *(entry for entry in entries if _entry_key(entry) != _entry_key(first))]


def _list_answers(record: KnownAnswer | None) -> list[KnownAnswer]:
    """List a record's answers, the newest first."""
    if record is None:
        return []
    return _put_first(replace(record, revisions=[]), record.revisions)


def _find_answer(entries: list[KnownAnswer], revision: str, request: CanaryRequest) -> KnownAnswer | None:
    wanted_key = (revision, request.input_ids, request.tokens)
    return next((entry for entry in entries if _entry_key(entry) == wanted_key), None)


def _find_legacy_answer(entries: list[KnownAnswer], request: CanaryRequest, vote: Vote) -> KnownAnswer | None:
    """Find the answer stored under the model's legacy revision, unless it may be that of another fine-tune."""
    legacy = _find_answer(entries, request.legacy, request) if request.legacy else None
    return legacy if legacy and (request.legacy_exact or tuple(legacy.output_ids) == vote.ids) else None


async def _align(vote: Vote, candidates: list[tuple[int, ...]], matches: Matches | None) -> Vote:
    """Turn the vote into one for the first candidate from which it differs only at near ties."""
    for ids in candidates:
        if ids == vote.ids or (matches and await matches(ids)):
            return Vote(vote.group, ids, vote.at, vote.started_at)
    return vote


async def record_vote(
    store: Store,
    key: str,
    request: CanaryRequest,
    vote: Vote,
    operator: tuple[int, ...],
    writer: str,
    matches: Matches | None = None,
) -> VoteResult:
    """Count a group's answer and store what that changed. Raises StoreError, and whatever `matches` raises."""
    kv = await store.get(key)
    for _ in range(_MAX_TRIES):
        stored = _decode_record(kv.value, kv.mod_revision) if kv is not None else None
        entries = _list_answers(stored.record if stored else None)
        own_entry = _find_answer(entries, request.revision, request)
        previous = own_entry or _find_legacy_answer(entries, request, vote)
        known = from_record(previous) if previous else None
        aligned_vote = await _align(vote, candidate_answers(known, vote.group, operator), matches)
        verdict = count_vote(known, aligned_vote, operator)
        if own_entry and verdict.quorum == known:
            return verdict
        recorded_by = writer
        recorded_at = now_text()
        if previous and tuple(previous.output_ids) == verdict.quorum.ids:
            # the answer is unchanged
            recorded_by = previous.recorded_by
            recorded_at = previous.recorded_at
        entry = to_record(verdict.quorum, request, recorded_by, recorded_at)
        record = replace(entry, revisions=_put_first(entry, entries)[:MAX_ANSWERS])
        value = stored.encode(record) if stored is not None else encode(record)
        compare = Compare.unchanged(key, kv.mod_revision if kv else 0)
        result = await store.txn([compare], [Put(key, value)], [Get(key)])
        if result.succeeded:
            return verdict
        kv = result.gets[0][0] if result.gets and result.gets[0] else None
    raise EngineError("too many concurrent changes to the pool's known answer")


async def read_answer(store: Store, key: str, request: CanaryRequest, timeout: float) -> Quorum | None:
    """Return the stored answer to this request. Raises StoreError."""
    kv = await store.get(key, timeout=timeout)
    stored = _decode_record(kv.value, kv.mod_revision) if kv is not None else None
    entry = _find_answer(_list_answers(stored.record if stored else None), request.revision, request)
    return from_record(entry) if entry else None


def _decode_record(value: bytes, revision: int) -> Stored[KnownAnswer] | None:
    try:
        return decode_stored(KnownAnswer, value, revision)
    except BadRecord:
        return None


def event_of(effect: VoteEffect) -> str:
    """Return the event kind for this outcome, or ""."""
    return "" if effect is VoteEffect.NOTHING else f"answer.{effect}"
