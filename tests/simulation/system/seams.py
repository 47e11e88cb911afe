"""All that the simulation changes above the operating system: libraries with threads, and a process's own variables."""

import asyncio
import faulthandler
import functools
import gc
import logging
import os
import tempfile
from collections import UserDict

import grpc.aio
import zmq.asyncio

from infctl.adapters import peer_user
from infctl_daemon.engine.sim import process as engine_process
from infctl_daemon.engine.sim.api.faults import Faults
from infctl_daemon.engine.sim.ranks.scheduler import Scheduler
from infctl_daemon.proc import drivers, procfs
from infctl_daemon.runtime import crash, log
from infctl_engine import features
from tests.simulation.system import kernel, kv_events, network, processes, rpc


def _per_process(name: str, make_default) -> property:
    def read(_):
        return kernel.current.process.globals.setdefault(name, make_default())

    def write(_, value):
        kernel.current.process.globals[name] = value

    return property(read, write)


def _make_per_process_dict(name: str) -> UserDict:
    return type("PerProcessDict", (UserDict,), {"data": _per_process(name, dict)})()


def _crash_at(name: str, point=crash.point) -> None:
    crash._CRASH_AT = os.environ.get("INFCTL_CRASH_AT", "")
    point(name)


def _run_scheduler(scheduler: Scheduler, run=Scheduler.run) -> None:
    kernel.current.process.globals["scheduler"] = scheduler  # for the checks, which ask it whether it has room
    run(scheduler)


def _keep_faults(faults: Faults, post_init=Faults.__post_init__) -> None:
    """The engines of a pool share their flags, so they cannot have an admin port each."""
    inject = functools.partial(asyncio.get_running_loop().call_soon_threadsafe, faults.request)
    kernel.current.process.globals["inject"] = inject
    post_init(faults)


def _find_network_namespace(pid: str) -> int:
    """A host with its own address need not avoid the ports that other hosts' engines are about to bind."""
    process = kernel.current.process if pid == "self" else kernel.processes[int(pid)]
    return int(network.own_addresses.get(process.host, 0))


def _do_nothing(*_, **__) -> None:
    pass


# A daemon reads these several times a second while an engine loads.
_PROC_CACHES = {read: functools.cache(read) for read in (procfs.snapshot, procfs.stat, procfs.title)}

REPLACEMENTS = {
    engine_process.fork_child: processes.fork_child,
    peer_user.is_from_owner: lambda transport: True,
    drivers.find_systemd_problem: lambda: "the simulation has none",
    procfs._network_namespace: _find_network_namespace,
    crash.point: _crash_at,
    tempfile.gettempdir: lambda: os.environ.get("TMPDIR", "/tmp"),  # the real one remembers the first process's
    grpc.aio.insecure_channel: rpc.Channel,
    **_PROC_CACHES,
    **dict.fromkeys((gc.collect, gc.freeze, gc.set_threshold, faulthandler.enable), _do_nothing),
}


def install() -> None:
    Scheduler.run = _run_scheduler
    Faults.__post_init__ = _keep_faults
    zmq.Context = zmq.asyncio.Context = kv_events.Context
    kernel.on_change.append(lambda _: [cache.cache_clear() for cache in _PROC_CACHES.values()])
    log._Threshold.level = _per_process("log level", lambda: logging.INFO)
    log._global_fields = _make_per_process_dict("log fields")
    features._next_refresh = _make_per_process_dict("feature times")
    logging.RootLogger.handlers = _per_process("log handlers", list)
    logging.RootLogger.setLevel = _do_nothing
    logging.getLogger("sim").setLevel(logging.INFO)
