"""Detects an engine that serves from outside its launch, as one does behind a `docker run` in `spec.python`."""

import time

from infctl.domain.errors import StartFailed
from infctl_daemon.engine import roles
from infctl_daemon.node.launch.state import Launch

GRACE_SECONDS = 2.0  # an engine that has just lost a rank answers for a moment, and deserves a restart


def has_all_ranks(launch: Launch) -> bool:
    """Check the ranks of an engine that says it has loaded. Raises StartFailed if some stay unseen."""
    count = roles.count_ranks(launch.titles)
    wanted = launch.spec.ranks_per_host
    if count >= wanted:
        return True
    launch.ranks_unseen_since = launch.ranks_unseen_since or time.monotonic()
    if time.monotonic() - launch.ranks_unseen_since > GRACE_SECONDS:
        message = f"the engine is ready, but only {count} of its {wanted} ranks are among the launch's processes"
        raise StartFailed(message, reason="RanksUnseen")
    return False
