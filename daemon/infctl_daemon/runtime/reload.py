"""Reloads the configuration on SIGHUP. An invalid file changes nothing.

Each changed key is handled by the rule with the longest matching prefix. A key without a rule needs a restart, and is
reported at every reload until then.
"""

import asyncio
import signal
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from infctl.adapters.sdnotify import Notifier
from infctl.domain.errors import InfctlError
from infctl_daemon.runtime.log import Logger

if TYPE_CHECKING:  # pydantic is slow to load, and a daemon without a file does not need it
    from infctl_daemon.runtime.settings import CheckedSettings


class Reloader[C]:
    """`read` returns the current settings; `initial` are those the daemon started with.

    A rule applies new settings, or raises InfctlError and changes nothing. A rule of None requires a restart.
    """

    def __init__(
        self,
        read: Callable[[], CheckedSettings[C]],
        initial: CheckedSettings[C],
        rules: Mapping[str, Callable[[C], None] | None],
        log: Logger,
        notifier: Notifier,
        status: str,
    ) -> None:
        self._read = read
        self._rules = rules
        self._log = log
        self._notifier = notifier
        self._status = status
        self._applied = initial.by_key
        self._requested = asyncio.Event()

    def request_reload(self) -> None:
        """Request a reload. Requests made during a reload are coalesced."""
        self._requested.set()

    async def run(self) -> None:
        """Handle reload requests until cancelled."""
        while True:
            await self._requested.wait()
            self._requested.clear()
            self._notifier.reloading()
            try:
                note = await self.reload()
            except Exception:
                self._log.exception("reload failed")
                note = "reload failed, see the log"
            self._notifier.ready(f"{self._status}; {note}" if note else self._status)

    async def reload(self) -> str:
        """Reload once. Return a status note for the operator, or "" if everything was applied."""
        checked = await asyncio.to_thread(self._read)
        if checked.problems:
            self._log.error("reload refused: nothing was changed", file=checked.file, problems=checked.problems)
            return "reload refused, see the log"
        values = checked.by_key
        changed = [key for key in values if key not in self._applied or self._applied[key] != values[key]]
        by_rule: dict[str, list[str]] = {}
        for key in changed:
            by_rule.setdefault(self._find_rule(key), []).append(key)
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
            self._applied.update((key, values[key]) for key in keys)
        applied_values = {key: values[key] for key in applied}
        self._log.info("reloaded", file=checked.file, applied=applied_values, needs_restart=sorted(needs_restart))
        return f"needs a restart: {', '.join(sorted(needs_restart))}" if needs_restart else ""

    def _find_rule(self, key: str) -> str:
        """Return the longest matching rule, or ""."""
        matching = (rule for rule in self._rules if key == rule or key.startswith(rule + "."))
        return max(matching, key=len, default="")


def follow_sighup[C](reloader: Reloader[C] | None, log: Logger) -> asyncio.Task[None]:
    """Reload on SIGHUP until the returned task is cancelled. Without a reloader, only log a warning."""
    loop = asyncio.get_running_loop()
    if reloader is None:
        loop.add_signal_handler(signal.SIGHUP, lambda: log.warning("nothing to reload: started without --config"))
        return loop.create_task(asyncio.sleep(0), name="reload")
    loop.add_signal_handler(signal.SIGHUP, reloader.request_reload)
    return loop.create_task(reloader.run(), name="reload")
