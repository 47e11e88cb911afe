"""Dashboard rows. Where objects are numerous, a row builds its document only when it is displayed."""

from collections.abc import Iterable
from typing import Any

from infctl.store.records.cluster import StreamRecord
from infctl.view.documents.build import Doc, gpu_view, stream_view
from infctl.view.documents.columns import group_notes
from infctl.view.models.base import as_document
from infctl.view.state.gpus import Gpu
from infctl.view.state.groups import group_phase
from infctl.view.state.snapshot import Snapshot
from infctl.view.top.loads import group_load

Key = tuple[str, str]


class Row:
    """A table row. `of` is the value that columns sort by.

    `key` is (node, name); the node is set only for GPUs, because a moved card appears in two nodes' records.
    """

    __slots__ = ("_text", "key", "of")

    def __init__(self, key: Key, of: Any) -> None:
        self.key = key
        self.of = of
        self._text = ""

    def take(self, of: Any) -> bool:
        """Update the row; return whether it changed."""
        if of == self.of:
            return False
        self.of = of
        self._text = ""
        return True

    @property
    def name(self) -> str:
        return self.key[1]

    @property
    def document(self) -> Doc:
        document: Doc = self.of
        return document

    @property
    def text(self) -> str:
        """Lower-case text for filtering; cached, because the filter runs on every keystroke."""
        if not self._text:
            self._text = "\n".join((self.name, *self._search_terms())).lower()
        return self._text

    def _search_terms(self) -> Iterable[str]:
        document = self.document
        values = (*document["status"].values(), *(document["spec"] or {}).values())
        return [*(value for value in values if isinstance(value, str)), *group_notes(document["status"])]


class StreamRow(Row):
    """A row backed by a stream record."""

    __slots__ = ()
    of: StreamRecord

    @property
    def document(self) -> Doc:
        return as_document(stream_view(self.name, self.of))

    def _search_terms(self) -> Iterable[str]:
        record = self.of
        return (
            *(record.state, record.owner, record.model, record.principal, record.contract, record.contract_reason),
            *(record.group, record.launch, record.finish_reason, record.error),
            f"moving to {record.preparation.group}" if record.preparation else "",
        )


class GpuRow(Row):
    """A row backed by a GPU record."""

    __slots__ = ()
    of: Gpu

    @property
    def document(self) -> Doc:
        return as_document(gpu_view(self.of))

    def _search_terms(self) -> Iterable[str]:
        gpu = self.of
        record = self.of.record
        return [
            *(gpu.node, gpu.state, gpu.reason, gpu.driver, *record.groups),
            *(record.uuid, record.pci, record.model, record.message, record.action),
        ]


class LoadRow(Row):
    """A group's load. Built lazily, because gateways update all groups constantly."""

    __slots__ = ("_document", "_snapshot")

    def __init__(self, snapshot: Snapshot, name: str) -> None:
        self.key = "", name
        self._snapshot = snapshot
        self._document: Doc | None = None
        self._text = ""

    @property
    def of(self) -> Doc:
        if self._document is None:
            self._document = group_load(self._snapshot, self.name)
        return self._document

    @property
    def document(self) -> Doc:
        return self.of

    def _search_terms(self) -> Iterable[str]:
        spec = self._snapshot.groups.get(self.name)
        return group_phase(self._snapshot, self.name), spec.pool if spec else ""
