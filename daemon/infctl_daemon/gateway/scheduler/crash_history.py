"""Remembers suspects and poison requests for the whole cluster, so that sending one again buys no more crashes."""

from __future__ import annotations

import hashlib
from weakref import WeakKeyDictionary

import msgspec

from infctl.domain.request.poison import Suspect
from infctl.store.records.poison import PoisonRecord
from infctl.store.stamp import now_ms
from infctl_daemon.gateway.auth.principal import ROLLOUT_PROBE
from infctl_daemon.gateway.scheduler.launch_watch import LaunchWatch
from infctl_daemon.gateway.scheduler.verdict_store import VerdictStore
from infctl_daemon.gateway.streams.stream import Stream

MAX_REQUESTS = 4096  # the streams of several full decode nodes


class CrashHistory:
    def __init__(self, verdicts: VerdictStore[PoisonRecord], launches: LaunchWatch) -> None:
        self.verdicts = verdicts
        self._launches = launches
        self._digests: WeakKeyDictionary[Stream, str] = WeakKeyDictionary()
        self._prompt_lengths: set[int] | None = None  # of the records; it spares most of the hashing
        verdicts.on_change = self._forget_lengths

    def _forget_lengths(self) -> None:
        self._prompt_lengths = None

    def find(self, stream: Stream) -> PoisonRecord | None:
        """Return what is held against the stream's request. That ends with the template whose engines crashed."""
        records = self.verdicts.records
        if self._prompt_lengths is None:
            self._prompt_lengths = {record.prompt_tokens for record in records.values()}
        if stream.job.prompt_tokens not in self._prompt_lengths:
            return None
        record = records.get(self._digest(stream))
        return record if record is not None and self._is_in_force(record) else None

    def has_sent_poison(self, stream: Stream) -> bool:
        """Check whether a request of the same caller to the same model is being refused."""
        sender = stream.caller.principal.name, stream.job.request.model
        refused = (record for record in self.verdicts.records.values() if record.is_refused)
        return any((record.principal, record.model) == sender and self._is_in_force(record) for record in refused)

    def _is_in_force(self, record: PoisonRecord) -> bool:
        templates = {group.template_hash for group in self._launches.groups.values()}
        return not record.has_expired(now_ms()) and record.template_hash in {"", *templates}

    def remember(self, stream: Stream, suspect: Suspect, *, is_refused: bool = False) -> None:
        """Store the suspect, unless that adds no evidence: a client's retries alone must not prolong a verdict."""
        if stream.caller.principal is ROLLOUT_PROBE:
            return  # if that crashes an engine, the template is at fault
        known = self.find(stream)
        if known is not None and (known.is_refused or (known.marks >= suspect.marks and not is_refused)):
            return
        records = self.verdicts.records
        if known is None and len(records) >= MAX_REQUESTS:
            self.verdicts.delete(min(records, key=lambda digest: (records[digest].marks, records[digest].at)))
        group = self._launches.groups.get(suspect.group)
        record = PoisonRecord(
            digest=self._digest(stream),
            model=stream.job.request.model,
            is_refused=is_refused,
            marks=suspect.marks,
            prompt_tokens=stream.job.prompt_tokens,
            output_tokens=len(stream.tokens),
            stream=stream.id,
            principal=stream.caller.principal.name,
            group=suspect.group,
            template_hash=group.template_hash if group else "",
            launches=suspect.launches,
        )
        self.verdicts.put(record.digest, record)

    def clear(self, stream: Stream) -> None:
        """Drop the suspicion of a request that has run without a crash."""
        if (record := self.find(stream)) is not None and not record.is_refused:
            self.verdicts.delete(record.digest)

    def list_poisoned_launches(self) -> set[str]:
        return {launch for record in self.verdicts.records.values() if record.is_refused for launch in record.launches}

    def _digest(self, stream: Stream) -> str:
        """Identify what the engine gets, apart from the seed, which the gateway may have drawn."""
        if stream not in self._digests:
            request = stream.job.request
            sampling = {name: value for name, value in request.sampling.items() if name != "sampling_seed"}
            content = request.model, sampling, request.max_new, request.extra, list(stream.job.prompt_ids)
            self._digests[stream] = hashlib.sha256(msgspec.json.encode(content)).hexdigest()[:32]
        return self._digests[stream]
