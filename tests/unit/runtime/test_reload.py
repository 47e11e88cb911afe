"""On SIGHUP, changed settings are applied, reported as needing a restart, or rejected together."""

from typing import Any

import structlog

from infctl.adapters.sdnotify import Notifier
from infctl.config.daemons.effective import Value
from infctl.config.daemons.node import NodeConfig
from infctl.domain.errors import ConfigError
from infctl_daemon.runtime.reload import Reloader
from infctl_daemon.runtime.settings import CheckedSettings


def checked(problems: tuple[str, ...] = (), **values: object) -> CheckedSettings[NodeConfig]:
    listed = [Value(key.replace("_", "."), value, "x") for key, value in values.items()]
    return CheckedSettings("node.yaml", NodeConfig(), listed, list(problems))


class Trial:
    """A reloader with rules for `a`, `a.fixed` (needs a restart) and `b`, which refuses."""

    def __init__(self, used: CheckedSettings[NodeConfig]) -> None:
        self.settings = used
        self.applied: list[str] = []
        self.lines: list[dict[str, Any]] = []
        rules = {"a": lambda _: self.applied.append("a"), "a.fixed": None, "b": self._refuse}
        log = structlog.wrap_logger(None, processors=[self._record_line])
        self.reloader = Reloader(lambda: self.settings, used, rules, log, Notifier(), "supervising")

    def _refuse(self, _: NodeConfig) -> None:
        raise ConfigError("does not fit")

    def _record_line(self, _logger: Any, method: str, event: Any) -> Any:
        self.lines.append({**event, "level": method})
        raise structlog.DropEvent

    async def reload_with(self, new: CheckedSettings[NodeConfig]) -> str:
        self.settings = new
        return await self.reloader.reload()


async def test_change_is_applied_once() -> None:
    trial = Trial(checked(a_x=1, c=1))
    assert await trial.reload_with(checked(a_x=2, c=1)) == ""
    assert trial.applied == ["a"]
    assert trial.lines[-1]["applied"] == {"a.x": 2}
    assert await trial.reload_with(checked(a_x=2, c=1)) == ""
    assert trial.applied == ["a"]


async def test_needed_restart_is_reported_each_time() -> None:
    trial = Trial(checked(a_x=1, a_fixed=1, c=1))
    for _ in range(2):
        assert await trial.reload_with(checked(a_x=1, a_fixed=2, c=2)) == "needs a restart: a.fixed, c"
    assert trial.applied == []
    assert await trial.reload_with(checked(a_x=1, a_fixed=1, c=1)) == ""


async def test_a_broken_file_changes_nothing() -> None:
    trial = Trial(checked(a_x=1))
    assert await trial.reload_with(checked(("node.yaml:1: a: wrong",), a_x=2)) == "reload refused, see the log"
    assert (trial.applied, trial.lines[-1]["level"]) == ([], "error")
    assert trial.lines[-1]["problems"] == ["node.yaml:1: a: wrong"]
    assert await trial.reload_with(checked(a_x=2)) == ""
    assert trial.applied == ["a"]


async def test_refused_rule_does_not_block_others() -> None:
    trial = Trial(checked(a_x=1, b=1))
    assert await trial.reload_with(checked(a_x=2, b=2)) == "needs a restart: b"
    assert trial.applied == ["a"]
    assert any(line.get("why") == "does not fit" for line in trial.lines)
