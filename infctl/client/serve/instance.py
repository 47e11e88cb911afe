"""Tells apart the clusters that `infctl serve` runs for one user: their state folders and their contexts.

A home may be shared by many hosts, and a host by many Slurm jobs.
"""

import contextlib
import fcntl
import re
import socket
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from infctl.client.local.plan import Layout, read_facts, write_facts
from infctl.config import context as contexts

DEFAULT_PORT = 30000  # SGLang's, where its clients expect it
MAX_JOBS_PER_HOST = 256
_LOCK_SECONDS = 10.0


@dataclass(frozen=True, slots=True)
class Instance:
    """`host` is "" on the first host that served from this home. `number` counts jobs that all ask for port 0."""

    port: int
    host: str = ""
    number: int = 0

    @property
    def name(self) -> str:
        number = f".{self.number}" if self.number else ""
        host = f"@{self.host}" if self.host else ""
        return f"{self.port}{number}{host}"

    @property
    def layout(self) -> Layout:
        return Layout(_state_folder() / self.name)

    @property
    def context(self) -> str:
        return "serve" if self.name == str(DEFAULT_PORT) else f"serve-{self.name}"

    def record(self, **facts: object) -> None:
        write_facts(self.layout, read_facts(self.layout) | facts)

    def add_context(self, endpoints: tuple[str, ...], cluster: str) -> None:
        """Make this cluster the current one, and that of the job in which it runs. Raises ConfigError."""
        job = contexts.job_context()
        with _lock_contexts():
            self.record(context=contexts.load_contexts().current, job=job)
            contexts.save_context(contexts.Context(self.context, endpoints, cluster), make_current=True)
            if job:
                contexts.save_context(contexts.Context(job, endpoints, cluster), make_current=False)

    def remove_context(self) -> None:
        """Undo `add_context`. Raises ConfigError."""
        facts = read_facts(self.layout)
        with _lock_contexts():
            before = contexts.load_contexts()
            own = before.contexts.get(self.context)
            job = before.contexts.get(facts.get("job", ""))
            if own and job and job.endpoints == own.endpoints:  # else the job has started another cluster since
                contexts.remove_context(job.name)
            contexts.remove_context(self.context)
            previous = facts.get("context")
            if before.current == self.context != previous and previous in before.contexts:
                contexts.use_context(previous)


def list_candidates(port: int) -> list[Instance]:
    """Return the instances that may serve on `port`, in the order in which to try them."""
    with contextlib.suppress(OSError):  # it exists, or taking the instance will report why it cannot
        _state_folder().mkdir(parents=True, exist_ok=True)
        (_state_folder() / "first-host").symlink_to(socket.gethostname())  # atomic, also on NFS
    host = _find_host()
    count = MAX_JOBS_PER_HOST if port == 0 and contexts.job_context() else 1
    return [Instance(port, host, number) for number in range(count)]


def list_instances() -> list[Instance]:
    """Return this host's instances, running or not."""
    host = _find_host()
    instances = []
    for folder in _state_folder().glob("*"):
        match = re.fullmatch(r"(\d+)(?:\.(\d+))?(?:@(.+))?", folder.name)
        if match and (match[3] or "") == host:
            instances.append(Instance(int(match[1]), host, int(match[2] or 0)))
    return sorted(instances, key=lambda instance: (instance.port, instance.number))


def _state_folder() -> Path:
    return contexts.state_home() / "serve"


def _find_host() -> str:
    host = socket.gethostname()
    try:
        return "" if (_state_folder() / "first-host").readlink().name == host else host
    except OSError:
        return ""


@contextlib.contextmanager
def _lock_contexts() -> Iterator[None]:
    """Keep jobs that start together from losing each other's changes. Goes on without the lock if it cannot be had."""
    deadline = time.monotonic() + _LOCK_SECONDS
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(OSError):
            contexts.config_home().mkdir(parents=True, exist_ok=True)
            lock = stack.enter_context(open(contexts.config_home() / ".lock", "w"))
            while time.monotonic() < deadline:
                with contextlib.suppress(BlockingIOError):
                    fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    break
                time.sleep(0.02)
        yield
