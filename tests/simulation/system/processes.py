"""Starting, signalling and awaiting simulated processes with the usual calls. No real process can be reached."""

import errno
import io
import os
import runpy
import select
import signal
import subprocess
import sys
import traceback
import warnings
from collections import UserList
from collections.abc import Callable
from functools import partial
from importlib.metadata import distribution
from pathlib import Path

from tests.simulation.system import files, kernel
from tests.simulation.system.kernel import Process
from tests.simulation.system.network import Socket

START_SECONDS = 0.2  # for an interpreter and its imports
NO_TIMEOUT = 1e9

_SCRIPTS = {script.name: script.module for script in distribution("infctl").entry_points}
_SCRIPTS["etcd"] = "tests.simulation.system.etcd"
_HOST_FLAGS = {"infctl_daemon.node.main": "--node", "infctl_daemon.gateway.main": "--name"}
_DETACHING_MODULE = "infctl.client.drill.keeper"
_NVML_MODULE = "infctl_daemon.gpu.nvml_child"  # it would block in real calls
_real_communicate = subprocess.Popen.communicate
_pidfds: dict[int, Process] = {}


class _Descriptor(io.RawIOBase):
    """A standard stream, which waits in virtual time if it is a pipe."""

    def __init__(self, fd: int) -> None:
        os.set_blocking(fd, False)
        self.fd = fd

    def fileno(self) -> int:
        return self.fd

    def readable(self) -> bool:
        return True

    writable = readable

    def readinto(self, buffer) -> int:
        select.select([self.fd], [], [])
        return os.readv(self.fd, [buffer])

    def write(self, data) -> int:
        rest = memoryview(data)
        while rest:
            try:
                rest = rest[os.write(self.fd, rest) :]
            except BlockingIOError:
                select.select([], [self.fd], [])
        return len(data)


class _StandardStream:
    """Stands for that of whichever process is running."""

    def __init__(self, number: int) -> None:
        self._number = number

    def __getattr__(self, name: str):
        return getattr(kernel.current.process.streams[self._number], name)


class _Arguments(UserList):
    """The running process's `sys.argv`."""

    data = property(lambda _: kernel.current.process.globals.get("argv", ["test"]), lambda *_: None)

    def __getitem__(self, index):
        return self.data[index]


def _open_streams(process: Process, fds: list[int]) -> None:
    """-1 inherits the parent's stream."""
    for number, fd in enumerate(fds):
        stream = process.parent.streams[number]
        if fd == -1 and isinstance(getattr(stream, "buffer", None), _Descriptor):
            fd = stream.fileno()
        if fd != -1:
            copy = os.dup(fd)
            process.on_exit.append(partial(os.close, copy))
            stream = io.TextIOWrapper(_Descriptor(copy), "utf-8", "backslashreplace", write_through=True)
        process.streams.append(stream)


def _share_sockets(child: Process, is_inherited: Callable[[int], bool]) -> None:
    for resource in child.parent.resources:
        if isinstance(resource, Socket) and is_inherited(resource.fileno()):
            resource.share(child)


def _parse_command(argv: list[str]) -> tuple[str, list[str]]:
    """Return the module to run, or "-c", and the arguments."""
    words = argv[1:] if argv[0] == sys.executable else argv
    match words[1:] if words[0] == "-P" else words:
        case ["-m", module, *arguments] if module.startswith(("infctl", "tests.")) and module != _NVML_MODULE:
            return module, arguments
        case ["-c", *arguments]:
            return "-c", arguments
        case [script, *arguments] if Path(script).name in _SCRIPTS:
            return _SCRIPTS[Path(script).name], arguments
        case [script, *arguments] if Path(script).parent.match("tests/support/fakes"):
            return f"tests.support.fakes.{Path(script).stem}", arguments
        case [module, *arguments] if module in _SCRIPTS.values():  # the `sys.argv` of a program that starts over
            return module, arguments
    raise FileNotFoundError(errno.ENOENT, "the simulation has no such program", argv[0])


def _run_program(name: str, arguments: list[str]) -> int | None:
    own_globals = kernel.current.process.globals
    if name == "-c":
        own_globals["argv"] = ["-c", *arguments[1:]]
        return exec(arguments[0], {"__name__": "__main__"})
    own_globals["argv"] = [name, *arguments]
    if name in _SCRIPTS.values():
        return sys.modules[name].main()
    with warnings.catch_warnings(action="ignore"):  # that it is already imported
        _, _, code = runpy._get_module_details(name)
    return exec(code, {"__name__": "__main__", "__file__": code.co_filename})


def _start(process: Process, body: Callable[[], int | None], delay: float) -> int:
    def run() -> None:
        try:
            code = body()
        except SystemExit as error:
            code = error.code
        except BaseException:
            traceback.print_exc()
            code = 1
        if isinstance(code, str):
            print(code, file=sys.stderr)
            code = 1
        kernel.current.process.exit(code or 0)  # another one, if it has detached

    process.set_state("S")
    kernel.Thread(process, run, delay)
    return process.pid


def _fork_exec(*call) -> int:
    """Replace `_posixsubprocess.fork_exec`, whose arguments these are."""
    words, _, _, passed_fds, cwd, variables, stdin, _, _, stdout, _, stderr, _, _, _, has_new_session, *_ = call
    argv = [os.fsdecode(word) for word in words]
    module, arguments = _parse_command(argv)
    parent = kernel.current.process
    env = dict(parent.env if variables is None else (variable.split(b"=", 1) for variable in variables))
    host = "etcd" if module == _SCRIPTS["etcd"] else parent.host
    if (flag := _HOST_FLAGS.get(module)) in arguments:
        host = arguments[arguments.index(flag) + 1]
    process = Process(argv, env, parent, host)
    process.globals["cwd"] = cwd
    _share_sockets(process, lambda fd: fd in passed_fds)
    if has_new_session:
        process.session = process.pid
    _open_streams(process, [stdin, stdout, stderr])
    return _start(process, partial(_run_program, module, arguments), START_SECONDS)


def fork_child(title: str, body: Callable[[], None]) -> int:
    """Fork a rank of the simulated engine. It has its parent's sockets, and dies with it."""
    parent = kernel.current.process
    child = Process([title], parent.env, parent, parent.host)
    _open_streams(child, [-1, -1, -1])
    _share_sockets(child, lambda fd: True)
    child.globals.update(parent.globals)
    child.handlers[signal.SIGUSR2] = partial(child.exit, 0)
    parent.on_exit.append(partial(child.send_signal, signal.SIGKILL))
    return _start(child, body, 0)


def _detach() -> int:
    """Fork for a program whose parent exits at once, so that only the child needs the calling thread."""
    thread = kernel.current
    parent = thread.process
    if _DETACHING_MODULE not in parent.argv:
        _refuse()
    child = thread.process = Process(parent.argv, parent.env, parent, parent.host)
    child.threads[thread] = parent.threads.pop(thread)
    _open_streams(child, [-1, -1, -1])
    child.set_state("S")
    parent.exit(0)
    return 0


def _execve(_path, argv, _env) -> None:
    process = kernel.current.process
    process.release()
    _start(process, partial(_run_program, *_parse_command(argv)), START_SECONDS)
    kernel.halt()


def _find(pid: int) -> Process:
    process = kernel.processes.get(pid)
    if process is None or process.state == "X":
        raise ProcessLookupError(errno.ESRCH, "No such process")
    return process


def _killpg(group: int, number: int) -> None:
    for process in list(kernel.processes.values()):
        if process.session == group:
            process.send_signal(number)


def _pidfd_open(pid: int, flags: int = 0) -> int:
    process = _find(pid)
    reader, writer = os.pipe()
    if process.is_alive:
        process.on_exit.append(partial(os.close, writer))
    else:
        os.close(writer)
    _pidfds[reader] = process
    return files.own(reader)


def _waitpid(pid: int, options: int) -> tuple[int, int]:
    child = kernel.processes.get(pid)
    if child is None or child.state == "X" or child.parent is not kernel.current.process:
        raise ChildProcessError(errno.ECHILD, "No child processes")
    if not options & os.WNOHANG:
        child.on_exit.append(kernel.current.wake)
        kernel.wait_until(lambda: not child.is_alive)
    if child.is_alive:
        return 0, 0
    child.set_state("X")
    return pid, -child.code if child.code < 0 else child.code << 8


def _waitid(_kind: int, pid: int, _options: int) -> os.waitid_result:
    child = _find(pid)
    cause = os.CLD_KILLED if child.code < 0 else os.CLD_EXITED
    return os.waitid_result((child.pid, 0, signal.SIGCHLD, abs(child.code), cause))


def _set_handler(number: int, handler):
    handlers = kernel.current.process.handlers
    if handler in (signal.SIG_DFL, signal.default_int_handler):
        handlers.pop(number, None)
    else:
        handlers[number] = partial(handler, number, None) if callable(handler) else bool
    return signal.SIG_DFL


def _refuse(*_, **__):
    raise OSError(errno.ENOSYS, "the simulation starts no real process")


REPLACEMENTS = {
    os.getpid: lambda: kernel.current.process.pid,
    os.kill: lambda pid, number: _find(pid).send_signal(number),
    os.killpg: _killpg,
    os.waitpid: _waitpid,
    os.waitid: _waitid,
    os.execve: _execve,
    os._exit: lambda code: kernel.current.process.exit(code),
    signal.signal: _set_handler,
    os.fork: _detach,
    **dict.fromkeys((os.system, os.posix_spawn), _refuse),
}


def install(first: Process) -> None:
    first.streams = [sys.stdin, sys.stdout, sys.stderr]
    first.set_state("S")
    sys.stdin, sys.stdout, sys.stderr = map(_StandardStream, range(3))
    sys.argv = _Arguments()
    type(os.environ)._data = property(lambda _: kernel.current.process.env)
    os.pidfd_open = _pidfd_open
    signal.pidfd_send_signal = lambda fd, number: _find(_pidfds[fd].pid).send_signal(number)
    subprocess._fork_exec = _fork_exec
    subprocess._USE_POSIX_SPAWN = False
    subprocess._CAN_USE_PIDFD_OPEN = False  # it would wait in a real poll
    subprocess._del_safe.waitpid = _waitpid
    # Without a timeout, it would block in a read.
    subprocess.Popen.communicate = lambda child, input=None, timeout=None: _real_communicate(
        child, input, timeout or NO_TIMEOUT
    )
