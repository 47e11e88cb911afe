"""A gateway's own responses in memory, with each block held once.

When it is full, the principal that holds the most loses its oldest response.
"""

from collections import Counter
from dataclasses import dataclass

from infctl.store.stamp import now_ms
from infctl_daemon.gateway.journal.split_record import Content

ENTRY_BYTES = 600  # of bookkeeping
DIGEST_BYTES = 120


@dataclass(frozen=True, slots=True)
class CachedResponse:
    content: Content
    expires_ms: float

    @property
    def own_size(self) -> int:
        return ENTRY_BYTES + len(self.content.record.rest) + DIGEST_BYTES * len(self.content.blocks)


class ResponseCache:
    """`entries` are by request id, oldest first. `unwritten` has those that the store lacks, by principal."""

    def __init__(self, max_bytes: int) -> None:
        self.entries: dict[str, CachedResponse] = {}
        self.unwritten: dict[str, dict[str, CachedResponse]] = {}
        self._max_bytes = max_bytes
        self._requests: dict[str, dict[str, None]] = {}  # by principal, oldest first
        self._sizes: Counter[str] = Counter()
        self._blocks: dict[str, bytes] = {}
        self._references: Counter[str] = Counter()

    def add(self, request: str, content: Content, expires_ms: float) -> None:
        self.remove(request)
        principal = content.record.principal
        new_size = sum(len(block) for digest, block in content.blocks.items() if digest not in self._blocks)
        blocks = {digest: self._blocks.setdefault(digest, block) for digest, block in content.blocks.items()}
        self._references.update(blocks.keys())
        response = self.entries[request] = CachedResponse(Content(content.record, blocks), expires_ms)
        self.unwritten.setdefault(principal, {})[request] = response
        self._requests.setdefault(principal, {})[request] = None
        self._sizes[principal] += new_size + response.own_size
        while self._sizes.total() > self._max_bytes:
            ((largest, _),) = self._sizes.most_common(1)
            self.remove(next(iter(self._requests[largest])))

    def remove(self, request: str) -> None:
        if (response := self.entries.pop(request, None)) is None:
            return
        principal = response.content.record.principal
        self.unwritten[principal].pop(request, None)
        del self._requests[principal][request]
        self._sizes[principal] -= response.own_size
        for digest in response.content.blocks:
            self._references[digest] -= 1
            if not self._references[digest]:
                del self._references[digest]
                self._sizes[principal] -= len(self._blocks.pop(digest))
        if not self._requests[principal]:
            del self._requests[principal], self.unwritten[principal], self._sizes[principal]

    def mark_all_unwritten(self) -> None:
        for principal, requests in self._requests.items():
            self.unwritten[principal] = {request: self.entries[request] for request in requests}

    def postpone(self, principal: str, requests: list[str]) -> None:
        """Let these responses be written last."""
        if unwritten := self.unwritten.get(principal):
            postponed = {request: unwritten[request] for request in requests if request in unwritten}
            self.unwritten[principal] = postponed | unwritten

    def remove_expired(self) -> None:
        while self.entries and self.entries[oldest := next(iter(self.entries))].expires_ms <= now_ms():
            self.remove(oldest)
