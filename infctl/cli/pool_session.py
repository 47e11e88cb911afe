"""What `scale` and the `rollout` commands share: read a pool, confirm and write a change, follow it, print the result.

With `-o json` or `-o yaml`, stdout carries only the pool's document as `infctl get` prints it, also after a failure.
"""

import asyncio
import contextlib
import sys
from collections.abc import AsyncIterator
from dataclasses import dataclass

from infctl.cli import io
from infctl.cli.confirmation import ConfirmFlags, Risk, confirm_change, warn_downtime
from infctl.cli.options import ClusterFlags, check_output
from infctl.cli.output.data import print_json, print_yaml
from infctl.cli.progress import parse_target, print_progress
from infctl.client.connect import ClusterTarget, open_cluster
from infctl.client.ops.pool_changes import PoolChange, write_change
from infctl.client.query.rollout import follow_pool
from infctl.client.state.read import read_prefixes, read_snapshot
from infctl.domain.errors import InfctlError, StoreError
from infctl.ports.store import Store
from infctl.store.keys import Keys
from infctl.store.records.cluster import PoolSpec
from infctl.view.documents.build import documents
from infctl.view.kinds import Kind
from infctl.view.models.resources import as_list
from infctl.view.state import downtime
from infctl.view.state.pool_problems import controller_problems
from infctl.view.state.rollout import pool_named
from infctl.view.state.snapshot import Snapshot


@dataclass(slots=True)
class PoolSession:
    """`snapshot` is the state when the command began; `pool` includes the command's own change."""

    store: Store
    keys: Keys
    place: ClusterTarget
    snapshot: Snapshot
    pool: PoolSpec
    reported: bool = False

    @property
    def name(self) -> str:
        return self.pool.name

    @property
    def address(self) -> str:
        return f"pool/{self.name}"

    def announce(self, change: PoolChange) -> None:
        """Print which models the change takes down."""
        if change.spec:
            warn_downtime(downtime.forecast_specs(self.snapshot, [change.spec]))
        elif change.continues:
            warn_downtime(downtime.forecast_rollout(self.snapshot, self.pool))

    async def change(
        self, change: PoolChange, question: str, confirm_flags: ConfirmFlags, *, dry_run: bool = False
    ) -> None:
        """Confirm the change and write it."""
        self.announce(change)
        reason = ""
        if change.event and not dry_run:
            risk = Risk.MEDIUM if change.stops else Risk.LOW
            reason = confirm_change(question, risk, self.address, confirm_flags, self.place)
        await self.write(change, reason, dry_run=dry_run)

    async def write(self, change: PoolChange, reason: str, *, dry_run: bool = False) -> None:
        if change.event and not dry_run:
            await write_change(self.store, self.keys, self.snapshot, self.name, change, reason)
            self.pool = change.spec or self.pool
        io.out(f"{self.address} {change.outcome}{' (dry run)' if dry_run else ''}")
        io.flush()

    async def follow(self, timeout: float, *, scaling: bool = False) -> None:
        """Print progress until the rollout or the scaling ends. Raises the error that matches the exit code."""
        self.reported = True
        try:
            progress = await follow_pool(self.store, self.keys, self.pool, timeout, print_progress, scaling=scaling)
        except asyncio.CancelledError:
            io.err(f"detached; the controller continues. Follow: infctl rollout status {self.address}")
            raise
        io.out(io.printable(f"{self.address} {progress.text}"))
        io.flush()


@contextlib.asynccontextmanager
async def open_pool(target: str, output: str, cluster_flags: ClusterFlags) -> AsyncIterator[PoolSession]:
    """Raises UsageError, NotFound or StoreError."""
    check_output(output, "text", "json", "yaml")
    name = parse_target(target, "pool").partition("/")[2]
    cluster_target = cluster_flags.resolve()
    async with open_cluster(cluster_target) as (store, keys):
        snapshot = await read_prefixes(store, keys, ("nodes", *downtime.PREFIXES))
        session = PoolSession(store, keys, cluster_target, snapshot, pool_named(snapshot, name))
        try:
            with contextlib.redirect_stdout(sys.stdout if output == "text" else sys.stderr):
                yield session
        except InfctlError as error:
            if session.reported and not isinstance(error, StoreError):
                await _print_pool(session, output)
            raise
        if session.pool.roles and not session.reported:
            for problem in controller_problems(snapshot):
                io.err(io.printable(f"warning: controller: {problem.text} ({problem.command})"))
        await _print_pool(session, output)


async def _print_pool(session: PoolSession, output: str) -> None:
    if output != "text":
        snapshot = await read_snapshot(session.store, session.keys, [Kind.POOL])
        items = [
            document for document in documents(snapshot, Kind.POOL) if document["metadata"]["name"] == session.name
        ]
        (print_json if output == "json" else print_yaml)(as_list(Kind.POOL.title, items, snapshot.revision))
