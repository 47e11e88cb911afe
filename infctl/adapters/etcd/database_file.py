"""Reads etcd's database file, and copies it without some keys. The format is bbolt's version 2, as in all of etcd 3.

A deleted value stays in that file, as an old revision and then in a free page. Invariant: a copy is built from the
entries that it keeps, so it has no other byte of the original.
"""

import hashlib
import math
import os
import struct
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import IO, NamedTuple

from google.protobuf.message import DecodeError

from infctl.adapters.etcd.messages import message

_PAGE = struct.Struct("=QHHI")  # id, kind, number of elements, number of further pages
_META = struct.Struct("=IIIIQQQQQ")
_CHECKSUM = struct.Struct("=Q")
_LEAF = struct.Struct("=IIII")  # flags, the key's offset from this element, the sizes of key and value
_BRANCH = struct.Struct("=IIQ")  # the key's offset from this element, its size, the child's page
_BUCKET = struct.Struct("=QQ")  # root page, sequence; with root 0, the page follows
_BRANCH_PAGE = 0x01
_LEAF_PAGE = 0x02
_META_PAGE = 0x04
_FREELIST_PAGE = 0x10
_MAGIC = 0xED0CDAED
_VERSION = 2
_MAX_DEPTH = 20  # far more than a file of etcd's largest size has, so only a cycle reaches it
_FANOUT = 64  # children of a branch; with etcd's keys of 17 bytes they fill half a page
_COPY_TRANSACTION = 1  # etcd has committed more before it first serves
_REVISIONS = b"key"  # the bucket with every revision of every key
_USERS = b"authUsers"
_TOMBSTONE = b"t"  # after the 17 bytes of a revision


class DamagedDatabase(Exception):
    pass


class _Meta(NamedTuple):
    magic: int
    version: int
    page_size: int
    flags: int
    root: int
    sequence: int
    freelist: int
    page_count: int
    transaction: int


class _Entry(NamedTuple):
    flags: int
    key: bytes
    value: bytes


class Database:
    """A snapshot, or the file of a stopped member. Every method raises DamagedDatabase or OSError."""

    def __init__(self, file: IO[bytes]) -> None:
        self._descriptor = file.fileno()
        self._size = os.fstat(self._descriptor).st_size
        first = self._read_meta(0)
        second = self._read_meta(first.page_size if first else os.sysconf("SC_PAGE_SIZE"))
        if not (metas := [meta for meta in (first, second) if meta]):
            raise DamagedDatabase("it has no valid header")
        self._meta = max(metas, key=lambda meta: meta.transaction)

    @property
    def is_copy(self) -> bool:
        """Whether `copy` has written it."""
        return self._meta.transaction == _COPY_TRANSACTION

    def read(self, prefixes: tuple[str, ...]) -> dict[str, bytes]:
        """Return the current values of the keys with these prefixes."""
        buckets = {bucket.key: bucket for bucket in self._walk(self._read_page(self._meta.root))}
        values: dict[str, bytes] = {}
        for entry in self._list_entries(buckets[_REVISIONS]) if _REVISIONS in buckets else ():
            key, value = _decode_revision(entry)
            if entry.key[17:] == _TOMBSTONE:
                values.pop(key, None)
            elif key.startswith(prefixes):
                values[key] = value
        return values

    def copy(self, target: IO[bytes], drops_key: Callable[[str], bool], dropped_users: Collection[str] = ()) -> None:
        """Write a snapshot without any revision of the dropped keys. `target` must be empty and readable."""

        def keeps(bucket: _Entry, entry: _Entry) -> bool:
            if bucket.key == _REVISIONS:
                return not drops_key(_decode_revision(entry)[0])
            return bucket.key != _USERS or entry.key.decode(errors="replace") not in dropped_users

        writer = _Writer(target, self._meta.page_size)
        buckets = []
        for bucket in self._walk(self._read_page(self._meta.root)):
            root = writer.add_tree(entry for entry in self._list_entries(bucket) if keeps(bucket, entry))
            _, sequence = _BUCKET.unpack_from(bucket.value)
            buckets.append(bucket._replace(value=_BUCKET.pack(root, sequence)))
        writer.finish(self._meta._replace(root=writer.add_tree(buckets)))

    def _read_meta(self, offset: int) -> _Meta | None:
        raw = os.pread(self._descriptor, _META.size + _CHECKSUM.size, offset + _PAGE.size)
        if raw[_META.size :] != _checksum(raw[: _META.size]):
            return None
        meta = _Meta(*_META.unpack_from(raw))
        return meta if (meta.magic, meta.version) == (_MAGIC, _VERSION) else None

    def _read_page(self, number: int) -> bytes:
        page_size = self._meta.page_size
        offset = number * page_size
        if offset + page_size <= self._size:
            stored_number, _, _, further_pages = _PAGE.unpack(os.pread(self._descriptor, _PAGE.size, offset))
            size = (1 + further_pages) * page_size
            if stored_number == number and offset + size <= self._size:
                return os.pread(self._descriptor, size, offset)
        raise DamagedDatabase(f"page {number} is missing")

    def _list_entries(self, bucket: _Entry) -> Iterator[_Entry]:
        if len(bucket.value) < _BUCKET.size:
            raise DamagedDatabase("a bucket has no header")
        root, _ = _BUCKET.unpack_from(bucket.value)
        for entry in self._walk(self._read_page(root) if root else bucket.value[_BUCKET.size :]):
            if entry.flags:
                raise DamagedDatabase("it has a bucket in a bucket, which etcd never makes")
            yield entry

    def _walk(self, page: bytes, depth: int = 0) -> Iterator[_Entry]:
        try:
            number, kind, count, _ = _PAGE.unpack_from(page)
            if kind not in (_BRANCH_PAGE, _LEAF_PAGE) or depth > _MAX_DEPTH:
                raise DamagedDatabase(f"page {number} belongs to no tree")
            for position in range(_PAGE.size, _PAGE.size + count * _LEAF.size, _LEAF.size):  # as large as _BRANCH
                if kind == _BRANCH_PAGE:
                    _, _, child = _BRANCH.unpack_from(page, position)
                    yield from self._walk(self._read_page(child), depth + 1)
                else:
                    flags, offset, key_size, value_size = _LEAF.unpack_from(page, position)
                    yield _Entry(flags, *struct.unpack_from(f"{key_size}s{value_size}s", page, position + offset))
        except struct.error:
            raise DamagedDatabase("an entry reaches beyond its page") from None


class _Writer:
    """Appends trees, leaves first. Pages 0 and 1 are the header, and page 2 is the empty list of free pages."""

    def __init__(self, file: IO[bytes], page_size: int) -> None:
        self._file = file
        self._page_size = page_size
        self._page_count = 2
        self._freelist = self._add_page(_FREELIST_PAGE, 0, b"")

    def add_tree(self, entries: Iterable[_Entry]) -> int:
        """Return its root page. The entries are sorted."""
        level = [(leaf[0].key if leaf else b"", self._add_leaf(leaf)) for leaf in self._split(entries)]
        while len(level) > 1:
            count = math.ceil(len(level) / _FANOUT)  # of equal size, because bbolt fails on a branch with one child
            branches = [
                level[len(level) * index // count : len(level) * (index + 1) // count] for index in range(count)
            ]
            level = [(children[0][0], self._add_branch(children)) for children in branches]
        return level[0][1]

    def finish(self, meta: _Meta) -> None:
        """Write the header, and append the file's SHA-256 as etcd does."""
        for number in (0, _COPY_TRANSACTION):
            raw = _META.pack(*meta._replace(freelist=self._freelist, page_count=self._page_count, transaction=number))
            self._write_page(number, _META_PAGE, 0, raw + _checksum(raw))
        self._file.seek(0)
        digest = hashlib.sha256()
        while block := self._file.read(2**20):
            digest.update(block)
        self._file.write(digest.digest())
        self._file.flush()
        os.fsync(self._file.fileno())

    def _split(self, entries: Iterable[_Entry]) -> Iterator[list[_Entry]]:
        leaf: list[_Entry] = []
        leaf_size = _PAGE.size
        for entry in entries:
            size = _LEAF.size + len(entry.key) + len(entry.value)
            if leaf and leaf_size + size > self._page_size:
                yield leaf
                leaf = []
                leaf_size = _PAGE.size
            leaf.append(entry)
            leaf_size += size
        yield leaf

    def _add_leaf(self, entries: list[_Entry]) -> int:
        elements = bytearray()
        content = bytearray()
        for index, (flags, key, value) in enumerate(entries):
            elements += _LEAF.pack(flags, (len(entries) - index) * _LEAF.size + len(content), len(key), len(value))
            content += key + value
        return self._add_page(_LEAF_PAGE, len(entries), bytes(elements + content))

    def _add_branch(self, children: list[tuple[bytes, int]]) -> int:
        elements = bytearray()
        content = bytearray()
        for index, (key, child) in enumerate(children):
            elements += _BRANCH.pack((len(children) - index) * _BRANCH.size + len(content), len(key), child)
            content += key
        return self._add_page(_BRANCH_PAGE, len(children), bytes(elements + content))

    def _add_page(self, kind: int, count: int, content: bytes) -> int:
        number = self._page_count
        self._page_count += self._write_page(number, kind, count, content)
        return number

    def _write_page(self, number: int, kind: int, count: int, content: bytes) -> int:
        """Return how many pages it takes."""
        pages = math.ceil((_PAGE.size + len(content)) / self._page_size)
        self._file.seek(number * self._page_size)
        self._file.write((_PAGE.pack(number, kind, count, pages - 1) + content).ljust(pages * self._page_size, b"\0"))
        return pages


def _decode_revision(entry: _Entry) -> tuple[str, bytes]:
    try:
        revision = message("KeyValue").FromString(entry.value)
    except DecodeError:
        raise DamagedDatabase("a revision cannot be decoded") from None
    return revision.key.decode(errors="replace"), revision.value


def _checksum(raw: bytes) -> bytes:
    """Return the 64-bit FNV-1a."""
    value = 0xCBF29CE484222325
    for byte in raw:
        value = (value ^ byte) * 0x100000001B3 % 2**64
    return _CHECKSUM.pack(value)
