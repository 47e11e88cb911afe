"""Divides a machine's cores among CPU engines, which by default would all bind to the same ones."""

from collections.abc import Sequence

BIND = "SGLANG_CPU_OMP_THREADS_BIND"
AUTO = "auto"  # as the value of BIND: the daemon chooses the cores

Share = list[Sequence[int]]  # the cores of each rank


def share(cores: Sequence[int], number: int, groups: int, ranks: int) -> Share:
    """Return the share of group `number` of `groups`. Shares overlap only if there are more ranks than cores."""
    per_rank = max(1, len(cores) // (groups * ranks))
    firsts = [(number * ranks + rank) * per_rank % len(cores) for rank in range(ranks)]
    return [cores[first : first + per_rank] for first in firsts]


def least_used(cores: Sequence[int], groups: int, ranks: int, staying: list[Share], leaving: list[Share]) -> Share:
    """Return the share that overlaps least with those of the groups that stay, then with those being replaced."""

    def overlap(candidate: Share, others: list[Share]) -> int:
        wanted = {core for rank in candidate for core in rank}
        return sum(len(wanted.intersection(rank)) for other in others for rank in other)

    shares = (share(cores, number, groups, ranks) for number in range(groups))
    return min(shares, key=lambda candidate: (overlap(candidate, staying), overlap(candidate, leaving)))


def binding(ranks: Share) -> dict[str, str]:
    """Return the variables that bind an engine to its share."""
    # Without SGLang's CPU kernels the binding has no effect, and idle OpenMP threads would spin on the other cores.
    return {BIND: "|".join(",".join(map(str, rank)) for rank in ranks), "OMP_NUM_THREADS": str(len(ranks[0]))}
