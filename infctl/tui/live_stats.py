"""Polls gateways and daemons for values that etcd does not keep current: token counts and GPU memory."""

import asyncio
import time
from collections.abc import Callable, Sequence

from infctl.client.connect import ClusterTarget
from infctl.client.query.positions import live_positions
from infctl.client.query.top import fetch_gpu_samples
from infctl.view.dashboard.board import Board
from infctl.view.dashboard.row import Row
from infctl.view.kinds import Kind

POLL_SECONDS = 1.0


async def poll_visible_rows(
    board: Board, target: ClusterTarget, rows: Callable[[], tuple[Kind | None, Sequence[Row]]]
) -> None:
    """Poll for the visible `rows` until cancelled."""
    while True:
        kind, visible = rows()
        if visible and kind is Kind.STREAM:
            names = [row.name for row in visible]
            board.live_values.take_streams((await live_positions(board.snapshot, target, names))[0], time.monotonic())
        elif visible and kind is Kind.GPU:
            nodes = {node for node, _ in (row.key for row in visible)}
            board.live_values.take_gpus((await fetch_gpu_samples(board.snapshot, target, nodes))[0], time.monotonic())
        await asyncio.sleep(POLL_SECONDS)
