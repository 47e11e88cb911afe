"""Remembers suspects and refused requests for the whole cluster, so that sending one again buys no more crashes."""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Sequence
from weakref import WeakKeyDictionary

import msgspec
from msgspec.structs import replace

from infctl.domain.ids import request_of
from infctl.domain.request import events as ev
from infctl.domain.request.poison import MARKS_FOR_REFUSAL, Suspect, choose_refusal_seconds, is_poison
from infctl.store.records.poison import PoisonRecord
from infctl.store.stamp import ms_of, now_ms, text_of
from infctl_daemon.gateway.auth.principal import ROLLOUT_PROBE
from infctl_daemon.gateway.scheduler.launch_watch import LaunchWatch
from infctl_daemon.gateway.scheduler.verdict_store import VerdictStore
from infctl_daemon.gateway.streams.stream import Stream

MAX_REQUESTS = 4096  # the streams of several full decode nodes
MAX_OVERLOADS = 64  # more crashes than a waiting request outlasts
RENEW_SECONDS = 300.0  # at most one write in this time, however often a refused request comes


class CrashHistory:
    def __init__(self, verdicts: VerdictStore[PoisonRecord], launches: LaunchWatch) -> None:
        self.verdicts = verdicts
        self._launches = launches
        self._digests: WeakKeyDictionary[Stream, str] = WeakKeyDictionary()
        self._prompt_lengths: set[int] | None = None  # of the records; it spares most of the hashing
        self._refused_launches: list[tuple[str, ...]] | None = None
        self._overloads: deque[str] = deque(maxlen=MAX_OVERLOADS)
        verdicts.on_change = self._clear_caches

    def _clear_caches(self) -> None:
        self._prompt_lengths = None
        self._refused_launches = None

    def find(self, stream: Stream) -> PoisonRecord | None:
        """Return what is held against the stream's request. That ends with the template whose engines crashed."""
        records = self.verdicts.records
        if self._prompt_lengths is None:
            self._prompt_lengths = {record.prompt_tokens for record in records.values()}
        if stream.job.prompt_tokens not in self._prompt_lengths or (record := records.get(self.digest(stream))) is None:
            return None
        templates = {group.template_hash for group in self._launches.groups.values()}
        has_expired = record.has_expired(self.verdicts.read_clock(record.digest))
        return record if not has_expired and record.template_hash in {"", *templates} else None

    def _find_refusal_end(self, record: PoisonRecord) -> str:
        """Return until when the request is refused, on our own clock, or "" if it is not."""
        writer_ms = self.verdicts.read_clock(record.digest)
        try:
            return text_of(now_ms() + ms_of(record.find_refusal_end(writer_ms)) - writer_ms)
        except ValueError:  # it has no such time
            return ""

    def find_refusal(self, stream: Stream) -> ev.Condemned | None:
        """The record lasts while the request keeps coming, so that its next refusal is longer."""
        record = self.find(stream)
        if record is None or not (end := self._find_refusal_end(record)):
            return None
        if record.at < text_of(self.verdicts.read_clock(record.digest) - 1000 * RENEW_SECONDS):
            self.verdicts.put(record.digest, replace(record, refused_until=end))
        deed = "has crashed engines" if record.is_refused else "was one of several that may have crashed engines"
        why = f"this request {deed}, and is refused until {end} (digest {record.digest})"
        return ev.Condemned(why, is_proven=record.is_refused)

    def remember(self, stream: Stream, suspect: Suspect) -> None:
        """Store the suspect, unless that adds no evidence."""
        if stream.caller.principal is ROLLOUT_PROBE:
            return  # if that crashes an engine, the template is at fault
        known = self.find(stream)
        if known is not None and (suspect.launches[-1] in known.launches or self._find_refusal_end(known)):
            return
        records = self.verdicts.records
        if known is None and len(records) >= MAX_REQUESTS:
            self.verdicts.delete(min(records, key=lambda digest: (records[digest].marks, records[digest].at)))
        group = self._launches.groups.get(suspect.group)
        record = PoisonRecord(
            digest=self.digest(stream),
            model=stream.job.request.model,
            marks=suspect.marks,
            rivals=suspect.rivals,
            prompt_tokens=stream.job.prompt_tokens,
            output_tokens=len(stream.tokens),
            stream=stream.id,
            principal=stream.caller.principal.name,
            group=suspect.group,
            template_hash=group.template_hash if group else "",
            launches=suspect.launches,
        )
        self._put(record)

    def confirm(self, stream: Stream) -> bool:
        """Declare a request poison if no other is refused for its last crash. Return whether that is new."""
        record = self.find(stream)
        if record is None or record.is_refused or not self._stands_out(record):
            return False
        self._put(replace(record, is_refused=True))
        return True

    def _stands_out(self, record: PoisonRecord) -> bool:
        refused = sum(other.launches[-1:] == record.launches[-1:] for other in self._list_refused())
        return is_poison(Suspect(marks=record.marks, rivals=record.rivals), refused)

    def list_rivals(self, stream: Stream) -> list[PoisonRecord]:
        """Return the other suspects of its last crash, at any gateway."""
        if (own := self.find(stream)) is None:
            return []
        suspects = (record for record in self.verdicts.records.values() if 0 < record.marks < MARKS_FOR_REFUSAL)
        return [other for other in suspects if other.launches[-1:] == own.launches[-1:] and other is not own]

    def store_rivals(self, stream: Stream) -> None:
        """Store how many other requests are suspected of one of its crashes, which may be judged in any order."""
        if (record := self.find(stream)) is None:
            return
        rivals = max(map(self._count_suspects, record.launches), default=0) - 1
        if rivals > record.rivals:
            self._put(replace(record, rivals=rivals))

    def _count_suspects(self, launch: str) -> int:
        """A batch is one request."""
        suspects = (record for record in self.verdicts.records.values() if record.marks and launch in record.launches)
        return len({request_of(record.stream) or record.stream for record in suspects})

    def has_culprit(self, launch: str) -> bool:
        return any(launch in record.launches and self._stands_out(record) for record in self._list_refused())

    def excuse(self, overloads: Sequence[str]) -> None:
        """Drop what is held against requests for the crashes of these launches, which the load has caused."""
        self._overloads.extend([launch for launch in overloads if launch not in self._overloads])
        for record in list(self.verdicts.records.values()):
            if record.launches and record.launches[-1] in overloads:
                self.verdicts.delete(record.digest)

    def _put(self, record: PoisonRecord) -> None:
        if record.marks >= MARKS_FOR_REFUSAL:
            seconds = choose_refusal_seconds(record.marks, is_poison=record.is_refused)
            record = replace(record, refused_until=text_of(now_ms() + 1000 * seconds))
        self.verdicts.put(record.digest, record)

    def clear(self, stream: Stream) -> None:
        """Drop the suspicion of a request that has run without a crash."""
        if (record := self.find(stream)) is not None and not (record.is_refused and self._find_refusal_end(record)):
            self.verdicts.delete(record.digest)

    def _list_refused(self) -> list[PoisonRecord]:
        return [record for record in self.verdicts.records.values() if record.marks >= MARKS_FOR_REFUSAL]

    def list_explained_launches(self, new_crash: str = "") -> set[str]:
        """Return the launches that load or a refused request crashed, unless a peer refused it for `new_crash`."""
        if self._refused_launches is None:
            self._refused_launches = [record.launches for record in self._list_refused()]
        earlier = (launches for launches in self._refused_launches if new_crash not in launches)
        return set(self._overloads).union(*earlier)

    def digest(self, stream: Stream) -> str:
        """Identify what the engine gets, apart from the seed, which the gateway may have drawn."""
        if stream not in self._digests:
            request = stream.job.request
            sampling = {name: value for name, value in request.sampling.items() if name != "sampling_seed"}
            content = request.model, sampling, request.max_new, request.extra, list(stream.job.prompt_ids)
            self._digests[stream] = hashlib.sha256(msgspec.json.encode(content)).hexdigest()[:32]
        return self._digests[stream]
