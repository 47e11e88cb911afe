"""Commands with several targets: partial failures and their exit codes."""

import pytest

from infctl.cli.multi_target import run_each, targets_of
from infctl.domain.errors import Conflict, InfctlError, NotFound, StoreUnavailable

ERRORS: dict[str, type[InfctlError] | None] = {"a": None, "b": None, "gone": NotFound, "held": Conflict}


@pytest.mark.parametrize(
    ("names", "code", "message"),
    [
        ("a b", 0, ""),
        ("gone", 5, "no node/gone"),
        ("a gone b held", 7, "no node/gone\nno node/held"),
        ("gone held", 5, "no node/gone\nno node/held"),
        ("a mute b", 7, "node/mute: no answer\nnode/b: not attempted"),
        ("mute a", 3, "node/mute: no answer\nnode/a: not attempted"),
    ],
)
async def test_failures_do_not_stop_other_targets(names: str, code: int, message: str) -> None:
    done = []
    targets = targets_of([f"no/{name}" for name in names.split()], "node")

    async def work(target: str) -> None:
        name = target.partition("/")[2]
        if name == "mute":
            raise StoreUnavailable("no answer")
        if (error := ERRORS[name]) is not None:
            raise error(f"no {target}")
        done.append(name)

    try:
        await run_each(targets, work)
    except InfctlError as error:
        assert (error.exit_code, error.message) == (code, message)
    else:
        assert code == 0
    tried = names.split("mute")[0].split()
    assert done == [name for name in tried if ERRORS[name] is None]
