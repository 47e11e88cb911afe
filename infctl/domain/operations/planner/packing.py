"""Searches for layouts with room for one more replica: it displaces others, which displace others in turn.

The search is best-first, and moves each replica at most once. `move_order` finds out how to get to such a layout.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from heapq import heappop, heappush
from itertools import count

from infctl.domain.operations.planner.layout import Layout, Option, Replica
from infctl.domain.operations.planner.spec import Host

MAX_NODES = 64  # that differ, tried for one replica
MAX_NODES_IF_FREE = 6  # once one of them has free GPUs for it


@dataclass(frozen=True, slots=True)
class Packing:
    """A layout in which replicas have left their `sources` for their `targets`, apart from the `unplaced` ones."""

    layout: Layout
    unplaced: Sequence[Replica]  # the first may have some of its hosts already, with GPUs of `model`
    sources: Mapping[Replica, Sequence[Host]]
    targets: Mapping[Replica, Sequence[Host]]
    model: str = ""


def find_packings(layout: Layout, newcomer: Replica) -> Iterator[Packing]:
    """Yield complete packings, roughly those with the fewest moves first, until the layout's budget is spent."""
    queue: list[tuple[int, int, int, Packing, Option]] = []
    order = count()
    seen = set()

    def expand(packing: Packing, cost: int) -> None:
        """The cost is the number of GPUs still to find, plus one for each step that has displaced something."""
        cost -= packing.unplaced[0].rules.placer.gpus_per_host
        for option in _find_options(packing):
            added = sum(replica.size for replica in option.displaced)
            if option.displaced:
                added += 1
            moves = len(packing.sources) + len(option.displaced)
            heappush(queue, (cost + added, moves, next(order), packing, option))

    expand(Packing(layout, [newcomer], {}, {}), newcomer.size)
    while queue and layout.budget.left > 0:
        cost, _, _, before, option = heappop(queue)
        packing = _take(before, option)
        changed = {host.node for hosts in (*packing.sources.values(), *packing.targets.values()) for host in hosts}
        signatures = ((node, packing.layout.nodes[node].signature) for node in changed)
        key = frozenset(
            (node, signature) for node, signature in signatures if signature != layout.nodes[node].signature
        )
        if key in seen:
            continue
        seen.add(key)
        if packing.unplaced:
            expand(packing, cost)
        else:
            yield packing


def _find_options(packing: Packing) -> Iterator[Option]:
    replica = packing.unplaced[0]
    has_hosts = replica in packing.targets
    tried: set[str] = set()
    limit = MAX_NODES
    for use in packing.layout.emptiest_first():
        if len(tried) >= limit:
            return
        if use.signature in tried or replica in use.replicas:
            continue
        peers = (neighbor for neighbor in use.replicas if neighbor.rules is replica.rules)
        for option in packing.layout.options(replica, use.name, fixed={*packing.targets, *peers}):
            if has_hosts and option.model != packing.model:
                continue
            tried.add(use.signature)
            if not option.displaced:
                limit = MAX_NODES_IF_FREE
            yield option


def _take(packing: Packing, option: Option) -> Packing:
    """Give the first unplaced replica one more host."""
    replica, *unplaced = packing.unplaced
    layout = packing.layout
    sources = dict(packing.sources)
    for displaced in option.displaced:
        sources[displaced] = layout.nodes[option.host.node].replicas[displaced]
        layout = layout.remove(displaced, sources[displaced])
    if earlier_hosts := packing.targets.get(replica, ()):
        layout = layout.remove(replica, earlier_hosts)
    hosts = (*earlier_hosts, option.host)
    unplaced = sorted([*unplaced, *option.displaced], key=lambda waiting: -waiting.size)
    if len(hosts) < replica.rules.placer.hosts:
        unplaced.insert(0, replica)
    return Packing(layout.add(replica, hosts), unplaced, sources, {**packing.targets, replica: hosts}, option.model)
