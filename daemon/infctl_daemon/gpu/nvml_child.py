"""The child process that calls NVML, which isolates the daemon from driver hangs and crashes.

`python -m infctl_daemon.gpu.nvml_child [--library PATH] [--interval SECONDS]` writes `nvml.protocol` lines to stdout
and reads commands from stdin. It exits as soon as stdin closes, even during a call. NVML is initialized once; after an
error that needs a new init, the child reports it and exits.
"""

import ctypes
import importlib
import os
import sys
import threading
import time
from dataclasses import dataclass, field
from typing import Any, NoReturn

from infctl_daemon.gpu.nvml.events import EventThread
from infctl_daemon.gpu.nvml.probes import NvmlCallError, call
from infctl_daemon.gpu.nvml.protocol import (
    MAX_COMMAND,
    EventsLine,
    InitLine,
    Line,
    QuietCommand,
    SampleCommand,
    SampleLine,
    command,
    encode,
)
from infctl_daemon.gpu.nvml.sampler import HostSampler

INTERVAL = 5.0
_NO_LIBRARY = 12
EXIT_PARENT_GONE = 0
EXIT_INIT = 3
EXIT_NEW_PROCESS = 4
_MAX_WAITING = 256  # commands


class LineWriter:
    """Writes whole lines to the parent's pipe. Thread-safe."""

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self._lock = threading.Lock()

    def send(self, line: Line) -> None:
        raw = memoryview(encode(line))
        with self._lock:
            try:
                while raw:
                    raw = raw[os.write(self._fd, raw) :]
            except OSError:
                os._exit(EXIT_PARENT_GONE)


@dataclass(slots=True)
class CommandQueue:
    """Pending commands, read by a separate thread."""

    asks: int = 0
    named: set[str] = field(default_factory=set)
    quiet: dict[str, float] = field(default_factory=dict)
    _handled_asks: int = 0
    _changed: threading.Condition = field(default_factory=threading.Condition)

    def read(self, fd: int) -> NoReturn:
        """Read commands until EOF, then exit the process."""
        rest = b""
        while chunk := os.read(fd, MAX_COMMAND):
            *lines, rest = (rest + chunk).split(b"\n")
            rest = rest[-MAX_COMMAND:]
            for line in lines:
                self.take(line)
        os._exit(EXIT_PARENT_GONE)

    def take(self, line: bytes) -> None:
        with self._changed:
            match command(line):
                case SampleCommand(pcis):
                    self.asks += 1
                    self.named.update(pcis[: _MAX_WAITING - len(self.named)])
                    self._changed.notify()
                case QuietCommand(pci, seconds) if len(self.quiet) < _MAX_WAITING:
                    self.quiet[pci] = seconds

    def wait(self, seconds: float) -> tuple[int, set[str], dict[str, float]]:
        """Wait up to `seconds` for a sample request. Return the request count, the named GPUs and the quiet periods."""
        with self._changed:
            self._changed.wait_for(lambda: self.asks > self._handled_asks, max(seconds, 0.0))
            self._handled_asks = self.asks
            named = self.named
            quiet = self.quiet
            self.named = set()
            self.quiet = {}
            return self.asks, named, quiet


def start_nvml(library: str) -> Any:
    """Import and initialize pynvml. Raises NvmlCallError."""
    try:
        nv = importlib.import_module("pynvml")
    except ImportError as error:
        raise _init_error(_NO_LIBRARY, f"the Python package nvidia-ml-py is not installed: {error}") from None
    if library:
        try:
            ctypes.CDLL(library)  # pynvml then finds it by its soname
        except OSError as error:
            raise _init_error(_NO_LIBRARY, str(error)) from None
    try:
        call(nv, nv.nvmlInit)
    except NvmlCallError as refused:
        raise _init_error(refused.code, str(refused)) from None
    return nv


def _init_error(code: int, text: str) -> NvmlCallError:
    error = NvmlCallError(code or 999)
    error.args = (text[:500],)
    return error


def watch(host: HostSampler, commands: CommandQueue, writer: LineWriter, interval: float) -> int:
    """Sample repeatedly. Return when a new process is needed."""
    due = time.monotonic()
    events = None
    stalled = False
    while True:
        asks, named, quiet = commands.wait(due - time.monotonic())
        for pci, seconds in quiet.items():
            host.keep_quiet(pci, seconds)
        due = time.monotonic() + interval
        sample = host.sample(named)
        writer.send(SampleLine(sample, asks))
        if host.needs_new_process(sample):
            return EXIT_NEW_PROCESS
        if events is None:
            events = EventThread(host.nv, lambda: host.handles, writer.send)
            events.start()
        if events.stalled(time.monotonic()) != stalled:
            stalled = not stalled
            writer.send(EventsLine(not stalled, "the NVML event wait is hung" if stalled else ""))


def _parse_options(argv: list[str]) -> tuple[str, float]:
    flags = dict(zip(argv[::2], argv[1::2], strict=False))
    return flags.get("--library", ""), max(float(flags.get("--interval", INTERVAL)), 0.05)


def main() -> int:
    library, interval = _parse_options(sys.argv[1:])
    writer = LineWriter(os.dup(1))
    os.dup2(2, 1)  # keep library output out of the protocol
    commands = CommandQueue()
    threading.Thread(target=commands.read, args=(0,), name="commands", daemon=True).start()
    try:
        nv = start_nvml(library)
    except NvmlCallError as error:
        writer.send(InitLine(error.code, str(error)))
        return EXIT_INIT
    host = HostSampler(nv)
    host.begin()
    writer.send(InitLine(0, "", host.driver, host.library))
    return watch(host, commands, writer, interval)


if __name__ == "__main__":
    os._exit(main())  # do not wait for a thread that is stuck in the driver
