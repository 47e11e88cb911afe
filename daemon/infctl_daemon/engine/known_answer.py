"""Stores the pool's known canary answer. Each group's vote is counted once, by compare-and-swap.

Every revision has its own answer, so a model and its fine-tune can share a pool. So has every prompt and length, so
both sides of a rollout keep theirs. Unknown fields are preserved.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from msgspec.structs import replace

from infctl.domain.errors import EngineError
from infctl.domain.group.canary_quorum import Quorum, Vote, VoteEffect, VoteResult, candidate_answers, count_vote
from infctl.ports.store import Compare, Get, Put, Store
from infctl.store.codec import BadRecord, Stored, decode_stored, encode
from infctl.store.records import KnownAnswer
from infctl.store.records import Voice as VoiceRecord
from infctl.store.stamp import now_text

_TRIES = 8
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


def from_record(record: KnownAnswer) -> Quorum:
    return Quorum(
        tuple(record.output_ids),
        record.confirmed,
        record.by_operator,
        tuple(Vote(v.group, tuple(v.output_ids), v.at) for v in record.voices),
        tuple(Vote(v.group, tuple(v.output_ids), v.at) for v in record.refused),
    )


def to_record(answers: Quorum, question: CanaryRequest, by: str, at: str) -> KnownAnswer:
    return KnownAnswer(
        revision=question.revision,
        input_ids=list(question.input_ids),
        output_ids=list(answers.ids),
        confirmed=answers.confirmed,
        by_operator=answers.by_operator,
        voices=[VoiceRecord(group=v.group, output_ids=list(v.ids), at=v.at) for v in answers.voices],
        refused=[VoiceRecord(group=v.group, output_ids=list(v.ids), at=v.at) for v in answers.refused],
        recorded_by="operator" if answers.by_operator else by,
        recorded_at=at,
    )


def _entry_key(entry: KnownAnswer) -> tuple[str, tuple[int, ...], int]:
    return entry.revision, tuple(entry.input_ids), len(entry.output_ids)


def _put_first(first: KnownAnswer, entries: list[KnownAnswer]) -> list[KnownAnswer]:
    return [first, *(entry for entry in entries if _entry_key(entry) != _entry_key(first))]


def _entries(record: KnownAnswer | None) -> list[KnownAnswer]:
    """List a record's answers, the newest first. An older daemon rewrites only the first."""
    if record is None:
        return []
    return _put_first(replace(record, revisions=[]), record.revisions)


def _find(entries: list[KnownAnswer], revision: str, question: CanaryRequest) -> KnownAnswer | None:
    wanted = (revision, question.input_ids, question.tokens)
    return next((entry for entry in entries if _entry_key(entry) == wanted), None)


def _inherited(entries: list[KnownAnswer], question: CanaryRequest, voice: Vote) -> KnownAnswer | None:
    """Find the answer stored under the model's legacy revision, unless it may be that of another fine-tune."""
    legacy = _find(entries, question.legacy, question) if question.legacy else None
    return legacy if legacy and (question.legacy_exact or tuple(legacy.output_ids) == voice.ids) else None


async def _align(vote: Vote, candidates: list[tuple[int, ...]], matches: Matches | None) -> Vote:
    """Turn the vote into one for the first candidate from which it differs only at near ties."""
    for ids in candidates:
        if ids == vote.ids or (matches and await matches(ids)):
            return Vote(vote.group, ids, vote.at)
    return vote


async def record_vote(
    store: Store,
    key: str,
    question: CanaryRequest,
    voice: Vote,
    operator: tuple[int, ...],
    by: str,
    matches: Matches | None = None,
) -> VoteResult:
    """Count a group's answer and store what that changed. Raises StoreError, and whatever `matches` raises."""
    kv = await store.get(key)
    for _ in range(_TRIES):
        stored = _stored(kv.value, kv.mod_revision) if kv is not None else None
        entries = _entries(stored.record if stored else None)
        own = _find(entries, question.revision, question)
        before = own or _inherited(entries, question, voice)
        known = from_record(before) if before else None
        vote = await _align(voice, candidate_answers(known, voice.group, operator), matches)
        verdict = count_vote(known, vote, operator)
        if own and verdict.answers == known:
            return verdict
        by_then = by
        at = now_text()
        if before and tuple(before.output_ids) == verdict.answers.ids:
            by_then, at = before.recorded_by, before.recorded_at  # the answer is unchanged
        entry = to_record(verdict.answers, question, by_then, at)
        record = replace(entry, revisions=_put_first(entry, entries)[:MAX_ANSWERS])
        value = stored.encode(record) if stored is not None else encode(record)
        compare = Compare.unchanged(key, kv.mod_revision if kv else 0)
        result = await store.txn([compare], [Put(key, value)], [Get(key)])
        if result.succeeded:
            return verdict
        kv = result.gets[0][0] if result.gets and result.gets[0] else None
    raise EngineError("too many concurrent changes to the pool's known answer")


async def read_answer(store: Store, key: str, question: CanaryRequest, timeout: float) -> Quorum | None:
    """Return the stored answer to this request. Raises StoreError."""
    kv = await store.get(key, timeout=timeout)
    stored = _stored(kv.value, kv.mod_revision) if kv is not None else None
    found = _find(_entries(stored.record if stored else None), question.revision, question)
    return from_record(found) if found else None


def _stored(value: bytes, revision: int) -> Stored[KnownAnswer] | None:
    try:
        return decode_stored(KnownAnswer, value, revision)
    except BadRecord:
        return None


def event_of(heard: VoteEffect) -> str:
    """Return the event kind for this outcome, or ""."""
    return "" if heard is VoteEffect.NOTHING else f"answer.{heard}"
