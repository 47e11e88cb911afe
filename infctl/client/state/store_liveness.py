"""Reports once when a watch loses its connection to etcd, and once when it recovers."""

from collections.abc import Callable

from infctl.ports.store import Interrupted, WatchItem


def discard(_: str) -> None:
    """Discard a progress message."""


class StoreLiveness:
    """`away` is the reason while etcd is unreachable, else ""."""

    def __init__(self, on_progress: Callable[[str], None]) -> None:
        self._on_progress = on_progress
        self.away = ""

    def take(self, item: WatchItem) -> None:
        """Update the state from the next watch item."""
        previous_outage = self.away
        self.away = item.reason if isinstance(item, Interrupted) else ""
        if self.away and not previous_outage:
            self._on_progress(f"etcd is unreachable ({self.away}); operations already started continue")
        elif previous_outage and not self.away:
            self._on_progress("reconnected to etcd")
