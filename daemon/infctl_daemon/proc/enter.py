"""Reads and deletes a request file, optionally enters a cgroup and changes user, and executes the engine.

Runs standalone, as `python -I -S enter.py FILE`. Arguments and environment thus reach the engine unquoted and never
appear in a unit's public properties, and no process of the launch runs outside its cgroup. The exec preserves the pid
and start time.

The file holds NUL-terminated fields: the gate, the log, the cgroup.procs path (or nothing), the uid and gids (or
nothing), the working directory, the argument count, the arguments, then NAME=value pairs. The gate is a FIFO that the
daemon reads: it closes on exec, or carries the error. If it has no reader, the daemon is gone and this script exits.
"""

import os
import sys
import warnings  # noqa: F401  # `execvpe` needs it, and the engine's user may be unable to read our Python


def encode(gate: str, log: str, procs: str, ids: str, cwd: str, argv: list[str], env: dict[str, str]) -> bytes:
    """Encode a request. Raises ValueError if a field contains a NUL."""
    fields = [gate, log, procs, ids, cwd, str(len(argv)), *argv, *(f"{name}={value}" for name, value in env.items())]
    if any("\0" in field for field in fields):
        raise ValueError("an argument or variable contains a NUL")
    return b"".join(os.fsencode(field) + b"\0" for field in fields)


def main(path: str) -> None:
    with open(path, "rb") as request:
        fields = request.read().split(b"\0")[:-1]
    os.unlink(path)
    gate = os.open(fields[0], os.O_WRONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    log, procs, ids, cwd, count, *rest = fields[1:]
    argv = rest[: int(count)]
    env = dict(pair.split(b"=", 1) for pair in rest[int(count) :])
    try:
        out = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)  # systemd 239 cannot append to a file
        os.dup2(out, 1)
        os.dup2(out, 2)
        if procs:
            with open(procs, "wb", buffering=0) as procs_file:
                procs_file.write(b"0")
        if ids:
            uid, gid, *groups = map(int, ids.split())
            os.setgroups(groups)
            os.setgid(gid)
            os.setuid(uid)
        os.chdir(cwd)
        os.execvpe(argv[0], argv, env)
    except OSError as error:
        os.write(gate, str(error).encode())
        raise


if __name__ == "__main__":
    try:
        main(sys.argv[1])
    except OSError as error:
        sys.stderr.write(f"infctl: the engine cannot be started: {error}\n")
        sys.exit(127)
