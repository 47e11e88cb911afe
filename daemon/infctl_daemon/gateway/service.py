"""Runs a gateway, or the supervisor of its workers, until it is told to stop."""

import asyncio
import contextlib
import signal
from collections.abc import AsyncIterator, Coroutine
from typing import Any, Protocol

from infctl.adapters.etcd import EtcdStore
from infctl.adapters.sdnotify import Notifier
from infctl.domain.errors import InfctlError
from infctl.ports.tls import TlsFiles
from infctl_daemon.gateway.app import Gateway
from infctl_daemon.gateway.cli import GatewaySettings
from infctl_daemon.gateway.shutdown import HAND_OVER_SECONDS
from infctl_daemon.gateway.tokenizer.cache import TokenizerCache
from infctl_daemon.runtime.process_metrics import watch_certificates
from infctl_daemon.runtime.tuning import prepare


class Service(Protocol):
    settings: GatewaySettings

    def tasks(self) -> list[Coroutine[Any, Any, None]]: ...

    async def stop(self, grace: float) -> None: ...


@contextlib.asynccontextmanager
async def build_gateway(settings: GatewaySettings) -> AsyncIterator[Gateway]:
    """Raises ConfigError."""
    store = EtcdStore(settings.etcd.endpoints, tls=settings.etcd.tls)
    gateway = Gateway(settings, store, TokenizerCache(settings.state_dir / "tokenizers"))
    try:
        yield gateway
        with contextlib.suppress(InfctlError):
            await gateway.own_lease.release()
    finally:
        await gateway.close()
        await store.close()


async def run_service(
    service: Service,
    serve: Coroutine[Any, Any, None],
    background: asyncio.Task[None],
    stop: asyncio.Event,
    notify: Notifier,
) -> None:
    """Stop at once when `serve` returns, and gracefully on a signal or `stop`. Raises InfctlError.

    After SIGUSR1, streams get as long to finish as in a restart.
    """
    is_patient = False

    def stop_patiently() -> None:
        nonlocal is_patient
        is_patient = True
        stop.set()

    asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, stop_patiently)
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)
    access = service.settings.access
    watch_certificates(
        service.settings.etcd.tls, access.tls, access.admin_tls, access.peer_tls, TlsFiles(access.engine_ca)
    )
    prepare()
    try:
        async with asyncio.TaskGroup() as group:
            serving = group.create_task(serve)
            serving.add_done_callback(lambda _: stop.set())
            tasks = [*map(group.create_task, service.tasks()), background]
            await stop.wait()
            grace = service.settings.restart_grace if is_patient else service.settings.stop_grace
            if not serving.cancel():
                grace = 0.0
            notify.drop_sockets()  # nobody will accept on them
            notify.stopping(grace + HAND_OVER_SECONDS + 1)
            await service.stop(grace)
            for task in tasks:
                task.cancel()
    except ExceptionGroup as errors:
        if isinstance(first := errors.exceptions[0], InfctlError):
            raise first from None
        raise
