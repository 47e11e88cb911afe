"""Runs the node daemon with its drains in the wrong order: a worker stops first, and only then do gateways hear of it.

python tests/support/fakes/sabotage_noded.py <arguments of infctl-noded>
"""

import sys
from dataclasses import replace

from infctl.domain.operations import drain
from infctl.domain.operations import drain_events as ev
from infctl_daemon.node.main import main


def stop_first(state: drain.Drain) -> drain.Step:
    """In the place of the withdrawal."""
    return replace(state, stage=drain.Stage.STOPPING, cut=state.streams), (ev.StopLaunch(state.launch, 0.0),)


if __name__ == "__main__":
    drain._withdraw = stop_first
    sys.exit(main(sys.argv[1:]))
