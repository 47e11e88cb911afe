"""The prefix cache: a radix tree whose nodes hold runs of tokens, and the model's state after each token.

A prefix is stored once, however many requests lock it. Only unlocked nodes are evicted, least recently used first and
from their ends. Ids are compared as packed bytes, so a match takes no Python step per token.
"""

from array import array
from collections import OrderedDict
from collections.abc import Iterator
from dataclasses import dataclass, field

from infctl_daemon.engine.sim.ipc import ID_BYTES

Space = tuple[int, int]  # the state of the empty prefix, and the cache key: prompts match only within one


@dataclass(eq=False, slots=True)
class Node:
    """The tokens of a prefix from position `start` on."""

    parent: Node | None
    space: Space
    start: int
    ids: bytes
    states: array[int]
    locks: int = 0
    children: dict[tuple[Space, bytes], Node] = field(default_factory=dict)

    @property
    def end(self) -> int:
        return self.start + len(self.states)

    @property
    def key(self) -> tuple[Space, bytes]:
        return self.space, self.ids[:ID_BYTES]

    def path(self) -> Iterator[Node]:
        """Yield this node and its ancestors, without the root."""
        node = self
        while node.parent is not None:
            yield node
            node = node.parent

    def count_common(self, ids: bytes) -> int:
        """Count the leading tokens of this node that the prompt `ids` has in the same place."""
        own = memoryview(self.ids)
        low = 0
        high = middle = len(self.states)
        while low < high:
            if ids.startswith(own[low * ID_BYTES : middle * ID_BYTES], (self.start + low) * ID_BYTES):
                low = middle
            else:
                high = middle - 1
            middle = (low + high + 1) // 2
        return low


class RadixTree:
    """Of its `tokens`, `locked` are in use by requests."""

    def __init__(self) -> None:
        self.tokens = 0
        self.locked = 0
        self._root = Node(None, (0, 0), 0, b"", array("Q"))
        self._unlocked: OrderedDict[Node, None] = OrderedDict()  # in the order of eviction: children before parents

    def match(self, space: Space, ids: bytes) -> tuple[Node, int]:
        """Return the node in which the longest cached prefix of `ids` ends, and that prefix's length."""
        node = self._root
        length = 0
        while length == node.end:
            child = node.children.get((space, ids[length * ID_BYTES : (length + 1) * ID_BYTES]))
            if child is None:
                break
            node = child
            length += child.count_common(ids)
        return node, length

    def lock(self, space: Space, ids: bytes) -> Node:
        """Protect the longest cached prefix of `ids` from eviction, and return its last node."""
        last, length = self.match(space, ids)
        if length < last.end:
            last = _split(last, length - last.start)
        for node in last.path():
            if not node.locks:
                self.locked += len(node.states)
                self._unlocked.pop(node, None)
            node.locks += 1
        return last

    def extend(self, last: Node, space: Space, ids: bytes, states: array[int]) -> Node:
        """Add tokens after the node that `lock` has just returned. The lock passes to the new node."""
        node = Node(last, space, last.end, ids, states, locks=1)
        last.children[node.key] = node
        self.tokens += len(states)
        self.locked += len(states)
        return node

    def unlock(self, last: Node) -> None:
        for node in last.path():
            node.locks -= 1
            if not node.locks:
                self.locked -= len(node.states)
                self._unlocked[node] = None

    def evict(self, keep: int) -> list[int]:
        """Evict down to `keep` tokens if the locks allow it, and return the page hashes of the evicted ones."""
        hashes: list[int] = []
        while self.tokens > keep and self._unlocked:
            node = next(iter(self._unlocked))
            left = max(0, len(node.states) - (self.tokens - keep))
            hashes += [state ^ node.space[1] for state in reversed(node.states[left:])]
            self.tokens -= len(node.states) - left
            if not left and node.parent is not None:
                del node.parent.children[node.key]
                del self._unlocked[node]
            node.ids = node.ids[: left * ID_BYTES]
            del node.states[left:]
        return hashes


def _split(node: Node, tokens: int) -> Node:
    """Move the node's first tokens into a new parent, and return that."""
    assert node.parent is not None
    head = Node(node.parent, node.space, node.start, node.ids[: tokens * ID_BYTES], node.states[:tokens], node.locks)
    node.parent.children[head.key] = head
    node.parent = head
    node.start = head.end
    node.ids = node.ids[tokens * ID_BYTES :]
    del node.states[:tokens]
    head.children[node.key] = node
    return head
