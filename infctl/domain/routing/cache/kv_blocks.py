"""Translates one engine cache's KV events into the block hashes that gateways compute (`prefix`).

The engine names each page, often a single token, by a hash of its own. Events give the tokens of new pages and the name
of the page before them, so a page whose predecessor was never seen cannot be translated and is left out (R9).
"""

from array import array
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field

from infctl.domain.routing.cache.prefix import BLOCK, block_hashes


@dataclass(eq=False, slots=True)
class _Run:
    """The pages of one event, packed. `ids` begin after the whole block `parent`, `lead` tokens before the first page.

    `anchors` are the pages by which `KvBlocks` finds it without a search.
    """

    pages: bytes
    page_size: int
    ids: array[int]
    lead: int
    parent: int
    blocks: list[int]
    anchors: list[int] = field(default_factory=list)

    def after(self, pages: int) -> tuple[int, array[int]]:
        """Return the last whole block within so many pages, and the ids that follow it."""
        end = self.lead + pages * self.page_size
        whole_blocks = end // BLOCK
        return self.blocks[whole_blocks - 1] if whole_blocks else self.parent, self.ids[whole_blocks * BLOCK : end]


class KvBlocks:
    """The blocks of one cache, in any of its tiers. `tokens` is how many ids it keeps for that."""

    def __init__(self) -> None:
        self.blocks: Counter[int] = Counter()  # with the number of copies
        self.tokens = 0
        self._runs: dict[str, dict[int, _Run]] = {}  # by tier and first page: an engine evicts that one last
        self._ends: dict[str, dict[int, list[int]]] = {}  # by tier and page: the blocks that end in it
        self._anchors: dict[int, tuple[_Run, int]] = {}

    def store(
        self, pages: Sequence[int], parent: int | None, ids: Sequence[int], page_size: int, space: int, tier: str
    ) -> list[int] | None:
        """Add pages and return the blocks that are new; None if their `parent` is unknown."""
        block = 0
        lead = array("q")
        if parent is not None:
            if (anchor := self._anchors.get(parent) or self._search(parent)) is None:
                return None
            block, lead = anchor[0].after(anchor[1])
        run_ids = lead + array("q", ids)
        run = _Run(array("q", pages).tobytes(), page_size, run_ids, len(lead), block, block_hashes(run_ids, block))
        runs = self._runs.setdefault(tier, {})
        self._drop(runs.pop(pages[0], None))
        runs[pages[0]] = run
        self.tokens += len(run_ids)
        self._anchor(pages[-1], run, len(pages))
        ends = self._ends.setdefault(tier, {})
        added = []
        for number, block in enumerate(run.blocks, 1):
            page_blocks = ends.setdefault(pages[(number * BLOCK - len(lead) - 1) // page_size], [])
            if (block := block ^ space) not in page_blocks:
                page_blocks.append(block)
                self.blocks[block] += 1
                if self.blocks[block] == 1:
                    added.append(block)
        return added

    def remove(self, pages: Sequence[int], tier: str) -> list[int]:
        """Remove pages from a tier, and return the blocks that are now in none."""
        runs = self._runs.get(tier, {})
        ends = self._ends.get(tier, {})
        removed = []
        for page in runs.keys() & pages:
            self._drop(runs.pop(page))
        for page in ends.keys() & pages:
            for block in ends.pop(page):
                self.blocks[block] -= 1
                if not self.blocks[block]:
                    del self.blocks[block]
                    removed.append(block)
        return removed

    def _search(self, page: int) -> tuple[_Run, int] | None:
        """Find a page inside a run, newest first. An index of all pages would take ten times the memory."""
        packed = array("q", [page]).tobytes()
        for runs in self._runs.values():
            for run in reversed(runs.values()):
                if (at := run.pages.find(packed)) >= 0 and at % len(packed) == 0:
                    return self._anchor(page, run, at // len(packed) + 1)
        return None

    def _anchor(self, page: int, run: _Run, count: int) -> tuple[_Run, int]:
        run.anchors.append(page)
        anchor = self._anchors[page] = run, count
        return anchor

    def _drop(self, run: _Run | None) -> None:
        if run is not None:
            self.tokens -= len(run.ids)
            for page in run.anchors:
                if self._anchors.get(page, (None,))[0] is run:
                    del self._anchors[page]
