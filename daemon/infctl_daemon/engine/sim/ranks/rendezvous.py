"""Connect the ranks of several nodes before loading, like torch's rendezvous.

Rank 0 listens only until all remote ranks have joined. Other clients are rejected with a reason and delay nobody. Every
wait has a deadline. No rank loads before all have joined, and rank 0 serves only after all have loaded.
"""

import logging
import selectors
import socket
import time
from typing import Any

from infctl_daemon.engine.sim.argv import Options
from infctl_daemon.engine.sim.ipc import PeerGone, Pipe

log = logging.getLogger("sim")

_RETRY_SECONDS = 0.1
_HELLO_BYTES = 4096


class RefusedByLeader(Exception):
    """Rank 0 will not have this rank, and says why."""


def group_settings(options: Options) -> dict[str, Any]:
    """What the members of one group have in common."""
    return {
        "world size": options.world_size,
        "nodes": options.nnodes,
        "model": options.served_model_name or options.model_path,
        "weight version": options.weight_version,
        "seed": options.random_seed,
    }


def join(options: Options, rank: int) -> Pipe:
    """Connects a rank of another node to rank 0 and returns once all ranks have joined.

    Raises TimeoutError after the rendezvous' time, `RefusedByLeader`, or `PeerGone` when rank 0 ends meanwhile.
    """
    deadline = time.monotonic() + options.join_seconds
    host, port = _address(options)
    while True:
        try:
            sock = socket.create_connection((host, port), timeout=5)
            break
        except OSError as error:
            if time.monotonic() > deadline:
                address = options.dist_init_addr
                raise TimeoutError(f"no rank 0 at {address} after {options.join_seconds:g} s: {error}") from error
            time.sleep(_RETRY_SECONDS)
    pipe = _make_pipe(sock)
    pipe.send((rank, options.node_rank, group_settings(options)))
    answer = _receive_by(pipe, deadline, f"rank 0 has not started the group after {options.join_seconds:g} s")
    if answer != "start":
        raise RefusedByLeader(answer)
    return pipe


def gather(options: Options) -> list[Pipe]:
    """Rank 0's side: one pipe for each rank of the other nodes, by rank; raises TimeoutError."""
    expected = set(range(options.world_size)) - set(options.ranks)
    if not expected:
        return []
    deadline = time.monotonic() + options.join_seconds
    joined: dict[int, Pipe] = {}
    family = socket.AF_INET6 if ":" in _address(options)[0] else socket.AF_INET
    with socket.create_server(_address(options), family=family) as listener, selectors.DefaultSelector() as selector:
        selector.register(listener, selectors.EVENT_READ)
        while joined.keys() != expected:
            remaining = deadline - time.monotonic()
            if remaining <= 0:
                missing = ", ".join(map(str, sorted(expected - joined.keys())))
                raise TimeoutError(f"ranks {missing} did not join within {options.join_seconds:g} s")
            for key, _ in selector.select(remaining):
                if key.fileobj is listener:
                    pipe = _make_pipe(listener.accept()[0])
                    selector.register(pipe.sock, selectors.EVENT_READ, pipe)
                    continue
                hello = _read_hello(key.data)
                if hello is not None:
                    selector.unregister(key.fileobj)
                    _admit_rank(key.data, hello, options, expected, joined)
    log.info("rendezvous: all ranks have joined")
    pipes = [joined[rank] for rank in sorted(joined)]
    for pipe in pipes:
        pipe.send("start")
    return pipes


def await_loaded(pipes: list[Pipe], options: Options) -> None:
    """Waits until the ranks of the other nodes have loaded; raises TimeoutError, or `PeerGone`."""
    deadline = time.monotonic() + options.join_seconds
    for pipe in pipes:
        _receive_by(pipe, deadline, f"not all ranks have loaded after {options.join_seconds:g} s")


def _read_hello(pipe: Pipe) -> object | None:
    """What a connection has said of itself; None while it is not complete, "" when it makes no sense."""
    try:
        hello = pipe.poll(0)
    except PeerGone, OSError, ValueError, EOFError, TypeError:
        return ""
    return "" if hello is None and pipe.buffered > _HELLO_BYTES else hello


def _admit_rank(pipe: Pipe, hello: object, options: Options, expected: set[int], joined: dict[int, Pipe]) -> None:
    """Takes in who belongs here; tells all others why not."""
    refusal = _refusal(hello, options, expected, joined)
    if refusal:
        log.error("rendezvous: refused a rank: %s", refusal)
        try:
            pipe.send(refusal)
        except PeerGone, OSError:
            log.info("rendezvous: it is gone already")
        pipe.sock.close()
        return
    assert isinstance(hello, tuple)
    joined[hello[0]] = pipe


def _refusal(hello: object, options: Options, expected: set[int], joined: dict[int, Pipe]) -> str:
    match hello:
        case (int(rank), int(node), dict(peer_settings)):
            pass
        case _:
            return "not a rank of a simulated engine"
    settings = group_settings(options)
    differences = [
        f"{name} {peer_settings.get(name)!r}, not {settings[name]!r}"
        for name in settings
        if peer_settings.get(name) != settings[name]
    ]
    if differences:
        return f"rank {rank} is of another group: {', '.join(differences)}"
    if rank not in expected:
        return f"rank {rank} (node rank {node}) is not one that joins from another node"
    if rank in joined:
        return f"rank {rank} (node rank {node}) has joined already"
    return ""


def _address(options: Options) -> tuple[str, int]:
    host, _, port = (options.dist_init_addr or "").rpartition(":")
    if ":" in host and not host.startswith("["):  # SGLang refuses it too
        raise ValueError(f"an IPv6 address needs brackets: {options.dist_init_addr}")
    return host.strip("[]"), int(port)


def _make_pipe(sock: socket.socket) -> Pipe:
    sock.settimeout(None)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return Pipe(sock)


def _receive_by(pipe: Pipe, deadline: float, timeout_message: str) -> Any:
    """The next message, by `deadline`."""
    message = pipe.within(deadline - time.monotonic())
    if message is not None:
        return message
    raise TimeoutError(timeout_message)
