"""A request as stored in etcd: all that another gateway needs to continue its choices.

The choices of a request change owner together, so the first one's owner owns them all.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from operator import itemgetter
from typing import Any

from infctl.domain.request.machine import TERMINAL, Phase
from infctl.domain.request.takeover import join_segments
from infctl.ports.store import Get, KeyValue, Put
from infctl.store.codec import Stored, decode, decode_stored, encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import StreamRecord
from infctl.store.records.streams import ListedSegment, SegmentRecord
from infctl_engine.protocol import TokenDeltas

SEGMENT_TOKENS = 128  # tokens per rewritten segment with log probabilities or deltas


@dataclass(slots=True)
class StoredChoice:
    """`logprobs` and `about_prompt` hold the log probabilities of the output and the prompt, if requested."""

    stored: Stored[StreamRecord]
    tokens: list[int]
    logprobs: dict[str, list[Any]] = field(default_factory=dict)
    about_prompt: dict[str, Any] = field(default_factory=dict)
    deltas: list[TokenDeltas] = field(default_factory=list)

    @property
    def record(self) -> StreamRecord:
        return self.stored.record

    @property
    def complete(self) -> bool:
        """Whether it has ended with no tokens missing. A cancelled or failed choice always counts."""
        state = self.record.state
        return state in TERMINAL and (state != Phase.COMPLETED or len(self.tokens) >= self.record.committed)

    @property
    def segment_starts(self) -> list[int]:
        """Where its segments begin under the next term."""
        starts = list(range(0, len(self.tokens), SEGMENT_TOKENS))
        return starts if self.logprobs or self.deltas else starts[:1]

    def segments(self, keys: Keys, lease: int) -> list[Put]:
        """Return the writes that store its tokens under the next term."""
        stream = self.record.stream
        term = self.record.term + 1
        ids = self.tokens
        if not self.logprobs and not self.deltas:
            return [Put(keys.segment(stream, term, 0), encode(SegmentRecord(start=0, ids=ids)), lease)] if ids else []
        puts = []
        for start in self.segment_starts:
            end = start + SEGMENT_TOKENS
            segment = ListedSegment(
                start=start,
                ids=ids[start:end],
                logprobs={name: values[start:end] for name, values in self.logprobs.items()},
                about_prompt={} if start else self.about_prompt,
                deltas=self.deltas[start:end],
            )
            puts.append(Put(keys.segment(stream, term, start), encode(segment), lease))
        return puts


@dataclass(slots=True)
class StoredRequest:
    """`prompt_record` is None if the request was not journalled."""

    choices: list[StoredChoice]
    prompt_record: KeyValue | None

    @property
    def lead(self) -> StreamRecord:
        return self.choices[0].record

    @property
    def revision(self) -> int:
        return max(choice.stored.mod_revision for choice in self.choices)

    @property
    def ended(self) -> bool:
        return all(choice.record.state in TERMINAL for choice in self.choices)

    @property
    def complete(self) -> bool:
        return all(choice.complete for choice in self.choices)


def make_reads(keys: Keys, request: str) -> list[Get]:
    """Return the reads whose results `read_stored` needs."""
    prefixes = (keys.stream(request), keys.prompt(request), keys.request_tokens(request))
    return [Get(prefix, prefix=True) for prefix in prefixes]


def read_stored(keys: Keys, gets: Sequence[Sequence[KeyValue]]) -> StoredRequest | None:
    """Decode a request, or return None if it is not stored. Raises BadRecord and ValueError."""
    records, prompts, segments = gets
    if not records:
        return None
    segments_by_stream: dict[str, list[tuple[int, ListedSegment]]] = {}
    for kv in segments:
        _, stream, term, _ = keys.parts(kv.key)
        segments_by_stream.setdefault(stream, []).append((int(term, 16), decode(ListedSegment, kv.value)))
    choices = []
    for kv in records:
        stored = decode_stored(StreamRecord, kv.value, kv.mod_revision)
        choices.append(_join_choice(stored, segments_by_stream.get(stored.record.stream, [])))
    return StoredRequest(choices, prompts[0] if prompts else None)


def _join_choice(stored: Stored[StreamRecord], segments: list[tuple[int, ListedSegment]]) -> StoredChoice:
    term = stored.record.term
    choice = StoredChoice(
        stored, join_segments([(segment_term, segment.start, segment.ids) for segment_term, segment in segments], term)
    )
    choice.deltas = join_segments(
        [(segment_term, segment.start, segment.deltas) for segment_term, segment in segments], term
    )
    for name in {name for _, segment in segments for name in segment.logprobs}:
        choice.logprobs[name] = join_segments(
            [(segment_term, segment.start, segment.logprobs.get(name, [])) for segment_term, segment in segments], term
        )
    for segment_term, segment in sorted(segments, key=itemgetter(0)):
        if segment_term <= term and not segment.start:  # the newest first segment wins
            choice.about_prompt = segment.about_prompt
    return choice
