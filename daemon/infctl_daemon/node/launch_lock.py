"""Allows one launch of a group at a time on this host, as owner or as member.

When a group's owner changes, the old launch must release its resources before the new one starts here. A launch left by
a previous run holds the lock too.
"""

import asyncio
from collections.abc import Callable


class LaunchLock:
    """One lock per group."""

    def __init__(self) -> None:
        self._holders: dict[str, set[str]] = {}
        self._changed: dict[str, asyncio.Event] = {}

    def __contains__(self, group: object) -> bool:
        return group in self._holders

    def describe_blockers(self, group: str, launch: str) -> str:
        """Name the launches that must exit first, or return ""."""
        return ", ".join(sorted(self._holders.get(group, set()) - {launch}))

    def register(self, group: str, launch: str) -> None:
        """Register a launch as present, without waiting."""
        self._holders.setdefault(group, set()).add(launch)

    async def enter(self, group: str, launch: str, is_given_up: Callable[[], bool]) -> bool:
        """Wait for the lock. Return False if the launch was given up meanwhile.

        The load timer bounds the wait. Call `wake` after giving up.
        """
        while self.describe_blockers(group, launch) and not is_given_up():
            await self._changed.setdefault(group, asyncio.Event()).wait()
        if is_given_up():
            return False
        self.register(group, launch)
        return True

    def leave(self, group: str, launch: str) -> None:
        """Release the lock of a launch that is gone or never started."""
        holders = self._holders.get(group, set())
        holders.discard(launch)
        if not holders:
            self._holders.pop(group, None)
        self.wake(group)

    def wake(self, group: str) -> None:
        """Wake the group's waiters."""
        if (changed := self._changed.pop(group, None)) is not None:
            changed.set()
