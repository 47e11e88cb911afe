"""Runs a function in a new simulation. That takes a fork, because nothing that it replaces is ever put back."""

import ctypes
import faulthandler
import functools
import gc
import importlib
import os
import pickle
import resource
import signal
import sys
import tempfile
import traceback
import types
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

from tests.simulation.system import clocks, files, kernel, loop, network, ordering, processes, seams, threads
from tests.support.processes.preload import import_everything

STUCK_SECONDS = 300.0  # without progress, in real time and at low priority: it spins, or blocks in a real call
_REPLACEMENTS = {
    id(real): (real, simulated)
    for module in (clocks, files, network, processes, seams)
    for real, simulated in module.REPLACEMENTS.items()
}
_KEEP_REAL = (__package__, "_pytest.timing", "posix", "_io")  # the import system uses the last two
_LATE_IMPORTS = (f"{__package__}.etcd", "infctl_daemon.engine.sim.__main__", "httpcore", "anyio._backends._asyncio")
# Python hides these in programs too. Any other warning, such as that of a forgotten `await`, fails a simulation.
_HIDDEN_WARNINGS = (DeprecationWarning, PendingDeprecationWarning, ImportWarning, ResourceWarning)
_PR_SET_PDEATHSIG = 1
_real_exit = os._exit


class SimulationFailed(Exception):
    pass


def _replace(value: Any) -> Any:
    return _REPLACEMENTS[id(value)][1] if id(value) in _REPLACEMENTS else value


def _keeps_real(module: str | None) -> bool:
    return module in _KEEP_REAL or str(module).startswith(__package__)


@functools.cache
def prepare() -> list[Callable[[], None]]:
    """Import the product once for all forks. Return an assignment for each name that is bound to a real function."""
    gc.disable()  # imports leave no garbage
    import_everything()
    for name in _LATE_IMPORTS:
        importlib.import_module(name)
    namespaces = [vars(module) for name, module in sys.modules.items() if module and not _keeps_real(name)]
    assignments = []
    for function in gc.get_objects():
        if type(function) is not types.FunctionType or _keeps_real(function.__module__):
            continue
        namespaces.append(function.__kwdefaults__ or {})
        if any(id(value) in _REPLACEMENTS for value in function.__defaults__ or ()):
            defaults = tuple(map(_replace, function.__defaults__))
            assignments.append(functools.partial(setattr, function, "__defaults__", defaults))
        for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
            if "_dflt_" in name and id(cell.cell_contents) in _REPLACEMENTS:  # a dataclass's default factory
                assignments.append(functools.partial(setattr, cell, "cell_contents", _replace(cell.cell_contents)))
    for namespace in namespaces:
        if changes := {name: _replace(value) for name, value in namespace.items() if id(value) in _REPLACEMENTS}:
            assignments.append(functools.partial(namespace.update, changes))
    ordering.find_classes()
    gc.enable()
    return assignments


def _install(seed: int, folder: Path) -> None:
    gc.freeze()
    gc.set_threshold(100_000, 20, 20)
    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))
    os.environ["TOKENIZERS_PARALLELISM"] = "false"
    first = kernel.boot(seed, dict(os.environb))
    files.install(folder)
    for assign in prepare():
        assign()
    clocks.install(seed)
    threads.install()
    network.install()
    loop.install()
    processes.install(first)
    seams.install()
    ordering.install()


def _run_without_warnings[T](function: Callable[[], T]) -> T:
    """Raise only afterwards, because programs catch exceptions, and Python drops those of a finalizer."""
    with warnings.catch_warnings(record=True, action="default") as caught:
        for category in _HIDDEN_WARNINGS:
            warnings.simplefilter("ignore", category)
        result = function()
    if caught:
        lines = (warnings.formatwarning(item.message, item.category, item.filename, item.lineno) for item in caught)
        raise SimulationFailed("".join(lines))
    return result


def simulate[T](function: Callable[[], T], seed: int = 0) -> T:
    """Return the function's result, which must be picklable. Raises SimulationFailed."""
    prepare()
    sys.stdout.flush()
    with tempfile.TemporaryDirectory(prefix="infctl-system-") as folder, tempfile.TemporaryFile() as output:
        pid = os.fork()
        if pid == 0:
            code = 1
            try:
                ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
                watchdog = functools.partial(faulthandler.dump_traceback_later, STUCK_SECONDS, exit=True, file=output)
                kernel.on_progress.append(watchdog)
                watchdog()
                _install(seed, Path(folder))
                output.write(pickle.dumps(_run_without_warnings(function)))
                code = 0
            except BaseException:
                output.write(traceback.format_exc().encode())
            finally:
                try:
                    output.flush()
                    sys.stdout.flush()
                finally:
                    _real_exit(code)
        try:
            _, status = os.waitpid(pid, 0)
        except BaseException:
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
            raise
        output.seek(0)
        if status:
            raise SimulationFailed(output.read().decode() or f"exit code {os.waitstatus_to_exitcode(status)}")
        return pickle.load(output)
