"""A failed adoption is retried, and finally reported as a lost launch."""

from types import SimpleNamespace
from typing import Any

import pytest

from infctl_daemon.node.launch import adopt
from infctl_daemon.runtime import log


@pytest.fixture
def context(monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.setattr(adopt, "RETRY_SECONDS", 0.0)
    return SimpleNamespace(log_of=lambda group: log.get("test"))


async def test_adoption_is_retried(context: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    tries = []

    async def fail_once(*_: Any) -> None:
        tries.append(1)
        if len(tries) == 1:
            raise OSError("too many open files")

    monkeypatch.setattr(adopt, "_adopt", fail_once)
    assert await adopt.adopt(context, "a", lambda launch, process: None) is None
    assert len(tries) == 2


async def test_repeated_errors_fail_adoption(context: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    async def always_fail(*_: Any) -> None:
        raise ValueError("a bug")

    monkeypatch.setattr(adopt, "_adopt", always_fail)
    with pytest.raises(adopt.AdoptionFailed):
        await adopt.adopt(context, "a", lambda launch, process: None)
