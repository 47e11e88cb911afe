"""Reloads the configuration on SIGHUP. An invalid file changes nothing.

Each changed key is handled by the rule with the longest matching prefix. A key without a rule needs a restart, and is
reported at every reload until then.
"""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Generic, TypeVar

from infctl.domain.errors import InfctlError
from infctl_daemon.runtime.log import Logger
from infctl_daemon.runtime.sdnotify import Notifier

if TYPE_CHECKING:  # pydantic is slow to load, and a daemon without a file does not need it
    from infctl_daemon.runtime.settings import CheckedSettings

C = TypeVar("C")


class Reloader(Generic[C]):
    """`read` returns the current settings; `used` are those the daemon started with.

    A rule applies new settings, or raises InfctlError and changes nothing. A rule of None requires a restart.
    """

    def __init__(
        self,
        read: Callable[[], CheckedSettings[C]],
        used: CheckedSettings[C],
        rules: Mapping[str, Callable[[C], None] | None],
        log: Logger,
        notify: Notifier,
        status: str,
    ) -> None:
        self._read = read
        self._rules = rules
        self._log = log
        self._notify = notify
        self._status = status
        self._used = used.by_key
        self._again = asyncio.Event()

    def again(self) -> None:
        """Request a reload. Requests made during a reload are coalesced."""
        self._again.set()

    async def run(self) -> None:
        """Handle reload requests until cancelled."""
        while True:
            await self._again.wait()
            self._again.clear()
            self._notify.reloading()
            try:
                said = await self.reload()
            except Exception:
                self._log.exception("reload failed")
                said = "reload failed, see the log"
            self._notify.ready(f"{self._status}; {said}" if said else self._status)

    async def reload(self) -> str:
        """Reload once. Return a status note for the operator, or "" if everything was applied."""
        checked = await asyncio.to_thread(self._read)
        if checked.problems:
            self._log.error("reload refused: nothing was changed", file=checked.file, problems=checked.problems)
            return "reload refused, see the log"
        new = checked.by_key
        changed = [key for key in new if key not in self._used or self._used[key] != new[key]]
        by_rule: dict[str, list[str]] = {}
        for key in changed:
            by_rule.setdefault(self._rule(key), []).append(key)
        needs_restart = by_rule.pop("", [])
        applied: list[str] = []
        for rule, keys in by_rule.items():
            apply = self._rules[rule]
            if apply is None:
                needs_restart += keys
                continue
            try:
                apply(checked.config)
            except InfctlError as error:
                self._log.warning("a change needs a restart", keys=keys, why=error.message)
                needs_restart += keys
                continue
            applied += keys
            self._used.update((key, new[key]) for key in keys)
        told = {key: new[key] for key in applied}
        self._log.info("reloaded", file=checked.file, applied=told, needs_restart=sorted(needs_restart))
        return f"needs a restart: {', '.join(sorted(needs_restart))}" if needs_restart else ""

    def _rule(self, key: str) -> str:
        """Return the longest matching rule, or ""."""
        fitting = (rule for rule in self._rules if key == rule or key.startswith(rule + "."))
        return max(fitting, key=len, default="")


def follow_sighup(reloader: Reloader[C] | None, log: Logger) -> asyncio.Task[None]:
    """Reload on SIGHUP until the returned task is cancelled. Without a reloader, only log a warning."""
    loop = asyncio.get_running_loop()
    if reloader is None:
        loop.add_signal_handler(signal.SIGHUP, lambda: log.warning("nothing to reload: started without --config"))
        return loop.create_task(asyncio.sleep(0), name="reload")
    loop.add_signal_handler(signal.SIGHUP, reloader.again)
    return loop.create_task(reloader.run(), name="reload")
