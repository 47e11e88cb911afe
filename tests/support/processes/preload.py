"""A fork server that starts infctl's programs without importing them again.

Importing takes most of the CPU time of a short-lived daemon, gateway, simulated engine or command. After `install()`,
`subprocess` (and so asyncio) hands such commands to a server that has imported everything once. The new process is a
real child of the caller, with its own command line, environment and standard streams, so signals, exit codes, pidfds
and /proc work as usual. It differs in three ways: all modules are loaded, it skips the interpreter's teardown, and a
program that starts others has one extra child, its own fork server.

Tests that depend on these are marked `cold_start`. INFCTL_TEST_PRELOAD=0 turns the server off. It also stays off where
the kernel lacks what it needs, and for commands whose environment would change how Python starts.
"""

import atexit
import contextlib
import ctypes
import gc
import importlib
import io
import marshal
import os
import pkgutil
import runpy
import socket
import struct
import subprocess
import sys
import threading
import time
from pathlib import Path

from tests.support.engines.engine_env import ENGINE_ENV

_SCRIPTS = {str(Path(sys.executable).with_name(name)) for name in ("infctl", "infctl-noded", "infctl-gateway")}
_WRAPPERS = tuple(str(Path(__file__).parents[1] / "fakes" / name) for name in ("sabotage", "dying_noded"))
_STARTS_OTHERS = (
    "infctl-noded",
    "infctl_daemon.node.main",
    "sabotage_noded.py",
    "dying_noded.py",
    "dev",
    "demo",
    "drill",
    "serve",
)
_NOT_PRELOADED = ("infctl.tui", "infctl_daemon.gpu.checks", "_child", "__main__")
# read by the loader, by the interpreter, or by a module while it is imported
_READ_AT_START = ("LD_", "PYTHON", "SSL_", "INFCTL_CRASH_AT")
_HARMLESS = ("PYTHONUNBUFFERED", "PYTHONDONTWRITEBYTECODE")
_SYS_CLONE = {"x86_64": 56, "aarch64": 220}.get(os.uname().machine)
_CLONE_PARENT = 0x8000
_PR_SET_NAME = 15
_PR_SET_MM = 35
_PR_SET_MM_MAP = 14
_MAIN = f"import sys; sys.path.append({str(Path(__file__).parents[3])!r}); import {__name__} as it; it.main()"
_DEADLINE = 120.0  # for a reply; the first one waits for the imports

_libc = ctypes.PyDLL(None, use_errno=True)
_libc.sbrk.restype = _libc.malloc.restype = ctypes.c_size_t
_real_fork_exec = subprocess._fork_exec
_first_env = dict(os.environ)
_first_network = os.readlink("/proc/self/ns/net")
_set_by_imports: dict[str, str] = {}
_lock = threading.Lock()
_server: socket.socket | None = None
enabled = True


def install() -> None:
    """Route this process's subprocesses through the server, which starts on first use."""
    if _SYS_CLONE and os.environ.get("INFCTL_TEST_PRELOAD") != "0":
        subprocess._fork_exec = _fork_exec
        subprocess._USE_POSIX_SPAWN = False


def _starts_as_usual(env: dict[str, str]) -> bool:
    """Return whether Python would start in this environment as it did in the server's."""
    for name, value in env.items():
        usual = value in ("", _first_env.get(name), ENGINE_ENV.get(name)) or name in _HARMLESS
        if name.startswith(_READ_AT_START) and not usual:
            return False
        if name in ("LANG", "LC_ALL", "LC_CTYPE") and "utf" not in value.lower():
            return False
    return os.readlink("/proc/thread-self/ns/net") == _first_network


def _program(argv: list[str]) -> list[str] | None:
    """Return the interpreter's arguments if the server can run this command."""
    if argv[0] in _SCRIPTS:
        return argv
    match [word for word in argv[1:2] if word != "-P"] + argv[2:] if argv[0] == sys.executable else []:
        case ["-m", module, *_] as words if module.startswith("infctl"):
            return words
        case ["-c", code, *_] as words if "from tokenizers import" in code:
            return words
        case ["-I", "-S", script, order] if script.endswith("/proc/enter.py"):
            return [script, order]
        case [script, *_] as words if script.startswith(_WRAPPERS):
            return words
    return None


def _fork_exec(*arguments):
    """Replace `_posixsubprocess.fork_exec`, whose arguments these are."""
    global _server
    args, _, _, kept_fds, cwd, env_list, stdin, _, _, stdout, _, stderr, _, started, _, new_session, *rest = arguments
    argv = [os.fsdecode(word) for word in args]
    env = dict(os.environ) if env_list is None else dict(os.fsdecode(variable).split("=", 1) for variable in env_list)
    plain = len(kept_fds) == 1 and all(option in (None, -1) for option in rest[:6])  # no user, umask or preexec_fn
    if not (enabled and plain and _program(argv) and _starts_as_usual(env)):
        return _real_fork_exec(*arguments)
    job = marshal.dumps((argv, env, os.path.abspath(os.fsdecode(cwd or ".")), new_session))
    fds = [number if fd == -1 else fd for number, fd in enumerate((stdin, stdout, stderr))]
    with _lock, contextlib.suppress(ConnectionError):
        _server = _server or _start_server()
        try:
            socket.send_fds(_server, [job], [*fds, started])
            pid = _server.recv(16)
        except BaseException:
            _server.shutdown(socket.SHUT_RDWR)  # a late reply must not be taken for that of the next job
            raise
        if pid:
            return int(pid)
    return _real_fork_exec(*arguments)


def _socket_pair() -> tuple[socket.socket, socket.socket]:
    local_end, remote_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
    local_end.settimeout(_DEADLINE)
    return local_end, remote_end


def _start_server() -> socket.socket:
    local_end, remote_end = _socket_pair()
    with remote_end:
        argv = [sys.executable, "-c", _MAIN]
        actions = [(os.POSIX_SPAWN_DUP2, remote_end.fileno(), 0)]
        os.posix_spawn(argv[0], argv, _first_env, file_actions=actions)
    atexit.register(local_end.close)
    return local_end


def import_everything() -> None:
    importlib.import_module("infctl_daemon.runtime.first")
    packages = ["infctl_daemon", "infctl"]
    for package in packages:
        for module_info in pkgutil.iter_modules(importlib.import_module(package).__path__, f"{package}."):
            if not module_info.name.endswith(_NOT_PRELOADED):
                importlib.import_module(module_info.name)
                packages += [module_info.name] if module_info.ispkg else []


def _serve(jobs: socket.socket) -> None:
    """Start a process for each job until the caller has gone."""
    null = os.open(os.devnull, os.O_RDWR)
    for number in range(3):
        os.dup2(null, number)
    os.close(null)
    while (message := socket.recv_fds(jobs, 2**18, 4))[0]:
        job, fds, _, _ = message
        ctypes.pythonapi.PyOS_BeforeFork()
        pid = _libc.syscall(*map(ctypes.c_long, (_SYS_CLONE, _CLONE_PARENT, 0, 0, 0, 0)))  # a child of the caller
        if pid == 0:
            ctypes.pythonapi.PyOS_AfterFork_Child()
            jobs.close()
            argv, env, cwd, new_session = marshal.loads(job)
            for number, fd in enumerate(fds[:3]):
                os.dup2(fd, number)
            os.chdir(cwd)
            if new_session:
                os.setsid()
            _run(argv, env)
        ctypes.pythonapi.PyOS_AfterFork_Parent()
        for fd in fds:
            os.close(fd)
        if pid < 0:
            break
        jobs.send(b"%d" % pid)
    os._exit(0)


def _show_in_proc(argv: list[str], env: dict[str, str]) -> None:
    """Set /proc/self/cmdline, environ and comm."""
    cmdline, environ = (b"".join(os.fsencode(w) + b"\0" for w in words) for words in (argv, map("=".join, env.items())))
    start = _libc.malloc(len(cmdline + environ) + 1)
    ctypes.memmove(start, cmdline + environ, len(cmdline + environ))
    stat = ["", "", "", *Path("/proc/self/stat").read_text().rpartition(")")[2].split()]  # numbered as in proc(5)
    middle = start + len(cmdline)
    segments = [*(int(stat[n]) for n in (26, 27, 45, 46, 47)), _libc.sbrk(0), int(stat[28])]
    mm_map = struct.pack("12QIi", *segments, start, middle, middle, middle + len(environ), 0, 0, -1)
    if _libc.prctl(_PR_SET_MM, _PR_SET_MM_MAP, mm_map, len(mm_map), 0):
        raise OSError(ctypes.get_errno(), "PR_SET_MM_MAP")
    _libc.prctl(_PR_SET_NAME, os.fsencode(Path(argv[0]).name), 0, 0, 0)


def _exec(file, args, env, real=os.execvpe) -> None:
    """Replace `os.execvpe` for enter.py, which puts an engine into its cgroup."""
    argv = [*map(os.fsdecode, args)]
    environ = {os.fsdecode(k): os.fsdecode(v) for k, v in env.items()}
    if _program(argv) and _starts_as_usual(environ):
        _run(argv, environ)
    real(file, args, env)


def _run(argv: list[str], env: dict[str, str]) -> None:
    """Do what an exec of the command would, and exit with its code."""
    global _server
    words = _program(argv)
    _show_in_proc([sys.executable, *argv] if argv[0] in _SCRIPTS else argv, env)
    os.closerange(3, 256)
    os.environ.clear()
    os.environ.update(_set_by_imports | env)
    time.tzset()
    if any(Path(word).name in _STARTS_OTHERS for word in argv[:4]):
        _server, remote_end = _socket_pair()
        if os.fork() == 0:
            _server.close()
            _show_in_proc(["fork-server"], {})  # it outlives the program by a moment, and must not pass for it
            os.chdir("/")
            remote_end.send(b"ready")
            _serve(remote_end)
        remote_end.close()
        _server.recv(16)
        install()
    else:
        subprocess._fork_exec = _real_fork_exec
    _open_standard_streams(unbuffered=bool(env.get("PYTHONUNBUFFERED")))
    code = 0
    try:
        if words[0] == "-m":
            sys.argv = words[1:]
            sys.modules.pop(words[1], None)
            runpy.run_module(words[1], run_name="__main__", alter_sys=True)
        elif words[0] == "-c":
            sys.argv = ["-c", *words[2:]]
            exec(words[1], {"__name__": "__main__"})
        else:
            sys.argv = words
            runpy.run_path(words[0], run_name="__main__")
    except SystemExit as stop:
        code = stop.code or 0
        if not isinstance(code, int):
            print(code, file=sys.stderr)
            code = 1
    except BaseException:
        sys.excepthook(*sys.exc_info())
        code = 1
    try:
        threading._shutdown()
        atexit._run_exitfuncs()
        sys.stderr.flush()
        sys.stdout.flush()
    finally:
        os._exit(code)


def _open_standard_streams(*, unbuffered: bool) -> None:
    for fd, name in enumerate(("stdin", "stdout", "stderr")):
        raw = open(fd, "wb" if fd else "rb", 0 if fd and unbuffered else -1, closefd=False)  # noqa: SIM115
        errors = "backslashreplace" if name == "stderr" else "surrogateescape"
        lines = name == "stderr" or raw.isatty()
        stream = io.TextIOWrapper(raw, "utf-8", errors, "\n", line_buffering=lines, write_through=unbuffered)
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)


def main() -> None:
    """Run the server on the socket that is its standard input."""
    with contextlib.suppress(OSError):  # the caller then starts its processes as usual
        _show_in_proc(sys.orig_argv, _first_env)
        gc.disable()
        import_everything()
        gc.freeze()
        gc.enable()
        _set_by_imports.update((name, value) for name, value in os.environ.items() if name not in _first_env)
        os.execvpe = _exec
        _serve(socket.socket(fileno=os.dup(0)))
