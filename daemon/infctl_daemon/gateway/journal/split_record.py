"""Splits a large record into blocks, so that the steps of a conversation share what they have in common.

Each large field is cut from its start, and so keeps its earlier blocks when it grows. A block's digest covers the
principal and all blocks before it. These functions run in a thread, and work in slices so that they yield the GIL.
"""

import base64
import hashlib
import struct
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import msgspec

from infctl.store.codec import BadRecord, Record
from infctl.store.records.streams import PromptRecord, ResponseRecord, SplitRecord

BLOCK_BYTES = 7800  # with its key, it fills two of etcd's pages
BLOCK_IDS = BLOCK_BYTES // 4
MIN_FIELD_BYTES = 2000  # ten times what a block's own key costs
IDS = "ids"
REST = ""  # the path of what remains of a record
FIELDS = (
    *("text", "asked.parser_state", "asked.extra.image_data", "bundle.parsing"),
    *("asked.extra.video_data", "asked.extra.audio_data"),
    *("bundle.response.history", "bundle.response.echo.tools", "bundle.response.echo.instructions"),
    *("input", "response.tools", "response.instructions"),
)


@dataclass(frozen=True, slots=True)
class Content:
    """A split record and its blocks, by digest."""

    record: SplitRecord
    blocks: Mapping[str, bytes]

    @property
    def size(self) -> int:
        return len(self.record.rest) + sum(map(len, self.blocks.values()))


def split(record: PromptRecord | ResponseRecord, principal: str) -> Content:
    document = msgspec.structs.asdict(record)
    fields: dict[str, list[bytes]] = {}
    if isinstance(record, PromptRecord):
        ids = document.pop(IDS)
        slices = (ids[start : start + BLOCK_IDS] for start in range(0, len(ids), BLOCK_IDS))
        fields[IDS] = [struct.pack(f"<{len(block)}i", *block) for block in slices]
    elif output := record.response.get("output"):  # the next turn's input starts with both
        document["input"] = [*record.input, *output]
        document["response"] = record.response | {"output": len(output)}
    for path in FIELDS:
        parent, name = _copy_parent(document, path)
        if len(value := msgspec.json.encode(parent.get(name))) >= MIN_FIELD_BYTES:
            fields[path] = _cut(value)
            parent[name] = None
    if len(rest := msgspec.json.encode(document)) > BLOCK_BYTES:
        fields[REST] = _cut(rest)
        rest = b"null"
    digests = {path: _hash_chain(principal, blocks) for path, blocks in fields.items()}
    by_digest = {digest: block for path in fields for digest, block in zip(digests[path], fields[path], strict=True)}
    return Content(SplitRecord(principal=principal, blocks=digests, rest=msgspec.Raw(rest)), by_digest)


def join[R: Record](kind: type[R], content: Content) -> R:
    """Return the record that was split. Raises BadRecord if a block is missing or damaged."""
    record = content.record
    fields = {path: [content.blocks.get(digest, b"") for digest in digests] for path, digests in record.blocks.items()}
    if any(_hash_chain(record.principal, blocks) != record.blocks[path] for path, blocks in fields.items()):
        raise BadRecord(f"{kind.__name__}: the store has lost a part of it")
    try:
        document = msgspec.json.decode(b"".join(fields.pop(REST, ())) or record.rest, type=dict)
        packed_ids = fields.pop(IDS, ())
        for path, blocks in fields.items():
            parent, name = _copy_parent(document, path)
            parent[name] = msgspec.json.decode(b"".join(blocks))
        if kind is ResponseRecord and (count := document["response"].get("output")):
            document["response"]["output"] = document["input"][-count:]
            del document["input"][-count:]
        joined = msgspec.convert(document | {IDS: []}, kind)
    except (msgspec.MsgspecError, KeyError, TypeError) as error:
        raise BadRecord(f"{kind.__name__}: {error}") from None
    if isinstance(joined, PromptRecord):
        for block in packed_ids:
            joined.ids.extend(struct.unpack(f"<{len(block) // 4}i", block))
    return joined


def _copy_parent(document: dict[str, Any], path: str) -> tuple[dict[str, Any], str]:
    """Return the object that holds a field, and the field's name. Objects on the way are replaced by copies."""
    *parents, name = path.split(".")
    for parent in parents:
        if not isinstance(document.get(parent), dict):
            return {}, name
        document[parent] = dict(document[parent])
        document = document[parent]
    return document, name


def _cut(value: bytes) -> list[bytes]:
    return [value[start : start + BLOCK_BYTES] for start in range(0, len(value), BLOCK_BYTES)]


def _hash_chain(principal: str, blocks: list[bytes]) -> list[str]:
    hasher = hashlib.sha256(principal.encode() + b"\0")
    digests = []
    for block in blocks:
        # From 2,048 bytes on, hashlib releases the GIL, and a busy event loop would keep it for 5 ms each time.
        for start in range(0, len(block), 2000):
            hasher.update(block[start : start + 2000])
        digests.append(base64.urlsafe_b64encode(hasher.digest()[:12]).decode())
    return digests
