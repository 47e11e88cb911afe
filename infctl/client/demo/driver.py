"""Runs the demo: starts a temporary cluster, injects a fault mid-stream and reports the client's verdict.

Invariant: the cluster and its folder are removed on every exit, including Ctrl-C. The driver injects the fault and
measures time; only the witness process, which knows nothing of the fault, counts tokens.
"""

import asyncio
import contextlib
import shutil
import signal
import tempfile
from collections.abc import Callable
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from infctl.adapters.etcd import EtcdStore
from infctl.client.demo.fault import Fault, InjectedFault, Target
from infctl.client.demo.report import Arrivals, DemoOutcome, first_event
from infctl.client.demo.traffic import RequestCounts, fetch_dispatches, flush_cache, send_small_requests
from infctl.client.demo.verdict import GroupLaunch, Observations, assemble
from infctl.client.demo.witness import Settings
from infctl.client.drill.child_process import ChildProcess, run_child
from infctl.client.local.cluster import ClusterAddresses, LocalCluster, OnProgress
from infctl.client.local.observer import Observer
from infctl.client.local.plan import GROUPS, Engine, Layout
from infctl.domain.errors import DeadlineExceeded, InfctlError, NotReady, StoreError, UsageError
from infctl.store.codec import decode
from infctl.store.records.cluster import EndpointRecord, Generation, GroupStatus, Secret, StreamRecord

# shares no prefix with the canary or the background requests, so it is not cached
_PROMPT = "Every client follows one stream, and the worker"
_QUESTION = "Explain in detail, step by step, how bread is made."  # yields a long response
_FROZEN_SECONDS = 330.0  # a frozen rank is killed after as long as its start took, at the latest at the hang deadline


@dataclass(frozen=True, slots=True)
class Options:
    """Demo settings. The fault is injected after `at` tokens have arrived."""

    engine: Engine
    fault: Fault
    tokens: int = 256
    at: int = 127
    streams: int = 1
    keep: bool = False
    model: str = ""  # a real model, queried through the chat API

    def check(self) -> None:
        """Raises UsageError."""
        if self.tokens < 2 or self.streams < 1:
            raise UsageError("--tokens must be at least 2 and --streams at least 1")
        if not 0 < self.at < self.tokens:
            raise UsageError(f"--at must be between 1 and {self.tokens - 1}, so that tokens remain after the fault")

    @property
    def reference_first(self) -> bool:
        """Whether the reference runs first. A real engine's output depends on its cache, so both start cold."""
        return self.engine is Engine.SGLANG

    @property
    def stream_deadline(self) -> float:
        """Timeout for stream and reference together; generous, so that a slow machine does not fail the demo."""
        seconds_per_token = 0.05 if self.engine is Engine.SIM else 0.5
        return 120.0 + 4 * self.tokens * seconds_per_token


class Demo:
    """One demo run. `on_tokens` receives the first stream's token count so far, and its new text."""

    def __init__(self, options: Options, on_progress: OnProgress, on_tokens: Callable[[int, str], None]) -> None:
        options.check()
        self.options = options
        self._on_progress = on_progress
        self._on_tokens = on_tokens
        self._arrivals = [Arrivals() for _ in range(options.streams)]
        self._verdict: list[dict[str, Any]] = []
        self._token_count = 0  # of the first stream
        self._fault_token_reached = asyncio.Event()
        self._opened = asyncio.Event()
        self._reference_done = asyncio.Event()
        self._judged = asyncio.Event()

    async def run(self) -> DemoOutcome:
        """Run the demo. Raises InfctlError if the cluster does not start or the witness times out."""
        root = Path(tempfile.mkdtemp(prefix="infctl-demo-"))
        self._on_progress("starting etcd, a node daemon, a gateway and two groups")
        is_slow = self.options.engine is Engine.SGLANG  # only then are the steps of the start worth showing
        cluster = LocalCluster(Layout(root), self._on_progress if is_slow else lambda _: None)
        try:
            addresses = await cluster.start(self.options.engine, streams=self.options.streams, model=self.options.model)
            async with EtcdStore([addresses.endpoint]) as store:
                return await self._run_scenario(cluster, addresses, store)
        finally:
            await asyncio.shield(self._clean(cluster, root))

    async def _clean(self, cluster: LocalCluster, root: Path) -> None:
        """Stop the cluster, ignoring SIGINT: a second Ctrl-C would leave engines running."""
        self._on_progress("cleaning up")
        with _ignore_sigint():
            try:
                await cluster.stop(hurry=True)
            finally:
                if self.options.keep:
                    self._on_progress(f"kept {root}")
                else:
                    await asyncio.to_thread(shutil.rmtree, root, True)

    async def _run_scenario(self, cluster: LocalCluster, addresses: ClusterAddresses, store: EtcdStore) -> DemoOutcome:
        observer = Observer(store, cluster.keys)
        await observer.start()
        _, other = GROUPS
        request_counts = RequestCounts()
        try:
            async with (
                run_child("the witness", "infctl.client.demo.witness", self._on_message, exit_timeout=0.0) as witness,
                asyncio.timeout(self.options.stream_deadline),
            ):
                witness.send(**asdict(self._witness_settings(addresses.gateway)))
                if self.options.reference_first:
                    await self._wait(self._reference_done, witness)
                    await self._flush(store, cluster, other)
                    witness.send(kind="start")
                await self._wait(self._opened, witness)
                record = await self._wait_for_stream_record(store, cluster, witness)
                before = await self._current_launch(store, cluster, record.group)
                injected = await self._inject(store, cluster, record.group, witness)
                if self.options.engine is Engine.SIM:
                    interval = 0.025
                elif self.options.model:
                    interval = 1.0
                else:
                    interval = 0.2
                traffic = asyncio.create_task(send_small_requests(addresses.gateway, interval, request_counts))
                try:
                    observations = await self._observe_migration(observer, addresses, before, injected)
                finally:
                    traffic.cancel()
                    await asyncio.gather(traffic, return_exceptions=True)
                await witness.until(self._judged, self.options.stream_deadline, "no verdict", reason="NoVerdict")
            observations.after = await self._wait_for_relaunch(store, cluster, record.group, before, injected)
            observations.dispatched = await fetch_dispatches(addresses.admin)
        except TimeoutError:
            raise DeadlineExceeded(
                f"the streams did not finish within {self.options.stream_deadline:.0f} s",
                hint=f"gateway log:\n{cluster.log_tail('gateway')}",
            ) from None
        finally:
            await observer.stop()
        observations.events = observer.events
        observations.noticed = observer.notices
        observations.request_counts = request_counts
        return assemble(self.options.engine.value, self.options.fault.value, self.options.tokens, observations)

    async def _inject(
        self, store: EtcdStore, cluster: LocalCluster, group: str, witness: ChildProcess
    ) -> InjectedFault | None:
        if self.options.fault is Fault.NONE:
            return None
        status = await store.get(cluster.keys.group_status(group))
        if status is None:
            raise NotReady(f"group/{group} has no status")
        target = Target(decode(GroupStatus, status.value).pid)
        await self._wait(self._fault_token_reached, witness)
        injected = target.inject(self.options.fault)
        self._on_progress(f"after token {self._token_count}: {injected.what} of group/{group}")
        return injected

    async def _observe_migration(
        self, observer: Observer, addresses: ClusterAddresses, before: GroupLaunch, injected: InjectedFault | None
    ) -> Observations:
        """Wait until the first stream has migrated, and a second longer, while background requests run."""
        observations = Observations(self._arrivals, self._verdict, before, injected)
        if injected is not None:
            subject = f"stream/{self._arrivals[0].id}"
            await observer.until(lambda: before.launch in observer.notices, 30.0)
            observations.dispatched_at_notice = await fetch_dispatches(addresses.admin)
            await observer.until(lambda: first_event(observer.events, "stream.resumed", subject) is not None, 30.0)
            await asyncio.sleep(1.0)
        return observations

    async def _flush(self, store: EtcdStore, cluster: LocalCluster, group: str) -> None:
        """Flush the group's KV cache, so that the replay does not benefit from the reference run."""
        endpoint = await store.get(cluster.keys.endpoint(group))
        secret = await store.get(cluster.keys.secret(group))
        if endpoint is not None and secret is not None:
            url = decode(EndpointRecord, endpoint.value).url
            key = decode(Secret, secret.value).admin_key
            if await flush_cache(url, key):
                return
        self._on_progress(f"could not flush the cache of group/{group}: prefill_ms will be too low")

    async def _current_launch(self, store: EtcdStore, cluster: LocalCluster, group: str) -> GroupLaunch:
        kv = await store.get(cluster.keys.group_generation(group))
        if kv is None:
            raise NotReady(f"group/{group} has no generation")
        generation = decode(Generation, kv.value)
        return GroupLaunch(group, generation.launch, generation.generation)

    async def _wait_for_relaunch(
        self, store: EtcdStore, cluster: LocalCluster, group: str, before: GroupLaunch, injected: InjectedFault | None
    ) -> GroupLaunch:
        """Return the group's registration, waiting for a new launch if a fault was injected."""
        loop = asyncio.get_running_loop()
        seconds = _FROZEN_SECONDS if self.options.fault is Fault.FREEZE_RANK else 30.0
        deadline = loop.time() + (seconds if injected is not None else 0.0)
        while True:
            with contextlib.suppress(StoreError):
                current = await self._current_launch(store, cluster, group)
                if current.launch != before.launch or loop.time() >= deadline:
                    return current
            if loop.time() >= deadline:
                return before
            await asyncio.sleep(0.1)

    async def _wait_for_stream_record(
        self, store: EtcdStore, cluster: LocalCluster, witness: ChildProcess
    ) -> StreamRecord:
        """Wait until the first stream's record names its group."""
        async with asyncio.timeout(10.0):
            while not witness.ended.is_set():
                kv = await store.get(cluster.keys.stream(self._arrivals[0].id))
                if kv is not None and (record := decode(StreamRecord, kv.value)).group:
                    return record
                await asyncio.sleep(0.02)
        raise NotReady("the stream ended before it was recorded", hint=self._arrivals[0].error)

    async def _wait(self, event: asyncio.Event, witness: ChildProcess) -> None:
        """Wait for `event`. Raises InfctlError if the witness exits first."""
        try:
            await witness.until(
                event, self.options.stream_deadline, "the stream ended before the fault", "StreamFailed"
            )
        except InfctlError:
            if error := self._arrivals[0].error:
                raise InfctlError(f"the stream ended before the fault: {error}", reason="StreamFailed") from None
            raise

    def _witness_settings(self, url: str) -> Settings:
        options = self.options
        prompt = _QUESTION if options.model else _PROMPT
        prompts = [prompt, *(f"{prompt} {number}" for number in range(1, options.streams))]
        return Settings(
            url, prompts, bool(options.model), options.tokens, options.reference_first, options.stream_deadline
        )

    def _on_message(self, line: dict[str, Any]) -> None:
        match line:
            case {"kind": "frame", "stream": stream, "n": count, "total": total}:
                self._arrivals[stream].id = line["id"]
                if count:
                    self._arrivals[stream].frames.append((total, line["t"]))
                if stream == 0:
                    self._on_first_stream(total, line["text"])
            case {"kind": "ended", "stream": stream, "error": error}:
                self._arrivals[stream].error = error
                if stream == 0:
                    self._on_progress(error or f"the stream ended after {self._token_count} tokens")
            case {"kind": "reference", "group": group}:
                self._on_progress(f"requesting the same from group/{group} without a fault, to compare")
            case {"kind": "referred"}:
                self._reference_done.set()
            case {"kind": "verdict", "streams": streams}:
                self._verdict.extend(streams)
                self._judged.set()

    def _on_first_stream(self, total: int, text: str) -> None:
        if not self._opened.is_set():
            self._opened.set()
            self._on_progress(f"streaming {self.options.tokens} tokens from group/{GROUPS[0]}")
        self._token_count = total
        self._on_tokens(total, text)
        if total >= self.options.at:
            self._fault_token_reached.set()


@contextlib.contextmanager
def _ignore_sigint() -> Any:
    """Ignore SIGINT, then restore the previous handler."""
    previous_handler = signal.getsignal(signal.SIGINT)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, previous_handler if previous_handler is not None else signal.SIG_DFL)
