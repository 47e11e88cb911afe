"""The exit code that summarises a bulk operation on streams."""

import pytest

from infctl.domain.operations.bulk import Fate, Outcome, exit_code


def code(*fates: Fate, named: bool = False) -> int:
    return exit_code([Outcome(str(n), fate) for n, fate in enumerate(fates)], named=named)


@pytest.mark.parametrize(
    ("fates", "chosen", "named"),
    [
        ((), 0, 0),
        ((Fate.DONE, Fate.DONE), 0, 0),
        ((Fate.ENDED,), 0, 6),
        ((Fate.DONE, Fate.ENDED), 0, 7),
        ((Fate.REFUSED, Fate.OVERTAKEN), 6, 6),
        ((Fate.DONE, Fate.REFUSED), 7, 7),
        ((Fate.OPEN, Fate.REFUSED), 4, 4),
        ((Fate.FAILED, Fate.OPEN, Fate.REFUSED), 1, 1),
        ((Fate.ENDED, Fate.FAILED), 1, 1),
        ((Fate.ENDED, Fate.REFUSED), 6, 6),
    ],
)
def test_exit_code(fates: tuple[Fate, ...], chosen: int, named: int) -> None:
    assert (code(*fates), code(*fates, named=True)) == (chosen, named)
