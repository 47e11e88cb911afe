"""Sends commands to a single server, to the primary that Sentinel names, or to a Cluster.

A command is never repeated after an unknown outcome: a second compare-and-swap would report that the first had failed.
"""

import asyncio
import hashlib
import re
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, nullcontext
from functools import cache
from typing import Any

from redis import exceptions
from redis.asyncio import Redis, RedisCluster, Sentinel
from redis.asyncio.cluster import ClusterNode
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff
from redis.credentials import CredentialProvider

from infctl.adapters.etcd.tls import stamp
from infctl.domain.errors import RequestStoreUnavailable, StoreFull
from infctl.ports.request_store import RequestStoreAddress, RequestStoreCredentials
from infctl.ports.tls import TlsFiles

Command = tuple[str | bytes | int, ...]
MAX_CALLS = 32  # at a time; each takes a connection to every server that it needs
TIMEOUT = 2.5  # below the journal's timeout, so that the client itself notices a silent primary and looks again
SENTINEL_TIMEOUT = 1.0  # they are asked in turn, so a call must outlast the silent ones
CREDENTIALS_HINT = (
    "the daemons take the password and certificates from requestStore in their settings, and "
    "infctl from INFCTL_REQUEST_STORE_PASSWORD_FILE, _USER, _CA, _CERT and _KEY"
)


class _PasswordFile(CredentialProvider):
    """Reads the password for each new connection, so that it can be changed without a restart."""

    def __init__(self, credentials: RequestStoreCredentials) -> None:
        self._credentials = credentials

    def get_credentials(self) -> tuple[str, str]:
        return self._credentials.user or "default", self._credentials.read_password()

    async def get_credentials_async(self) -> tuple[str, str]:
        return self.get_credentials()


class Connection:
    """Connects at first use. Use it inside `deadline`, which translates the client's errors."""

    def __init__(self, address: RequestStoreAddress, credentials: RequestStoreCredentials) -> None:
        self._url = address.url
        self._address = address
        self._credentials = credentials
        self._tls = credentials.tls or TlsFiles()
        self._calls = asyncio.Semaphore(MAX_CALLS)
        self._sentinels: list[Redis] = []
        self.down_shards: frozenset[str] = frozenset()  # by address, as `read_info` last found them
        self.client: Any
        self._build_client()

    def _build_client(self) -> None:
        self._tls_stamp = stamp(self._tls)
        address = self._address
        options = _build_options(address, self._credentials)
        if address.mode == "cluster":
            nodes = [ClusterNode(host, port) for host, port in address.hosts]
            self.client = RedisCluster(
                startup_nodes=nodes, require_full_coverage=False, dynamic_startup_nodes=False, **options
            )
        elif address.mode == "sentinel":
            timeouts = {"socket_timeout": SENTINEL_TIMEOUT, "socket_connect_timeout": SENTINEL_TIMEOUT}
            sentinel = Sentinel(address.hosts, sentinel_kwargs=options | timeouts, **options)
            self._sentinels = sentinel.sentinels
            self.client = sentinel.master_for(address.primary)
        else:
            host, port = address.hosts[0]
            self.client = Redis(host=host, port=port, db=address.database, **options)

    @asynccontextmanager
    async def deadline(self, seconds: float, *, skips_queue: bool = False) -> AsyncIterator[None]:
        """Raises RequestStoreUnavailable and StoreFull."""
        try:
            async with asyncio.timeout(seconds), nullcontext() if skips_queue else self._calls:
                yield
        except exceptions.OutOfMemoryError:
            raise StoreFull(f"{self._url} is full", hint="raise its maxmemory") from None
        except TimeoutError:
            raise RequestStoreUnavailable(f"{self._url} did not respond within {seconds:g} s") from None
        except (exceptions.RedisError, exceptions.RedisClusterException, OSError, UnicodeError) as error:
            if isinstance(error, exceptions.ReadOnlyError) and isinstance(self.client, Redis):
                await self.client.connection_pool.disconnect()  # after a failover, its name points to another server
            await self._reload_certificates()
            reason = re.sub(r"<redis\..*?> - \S+ ", "", str(error))  # Sentinel's lists every option of its clients
            # Sentinel and Cluster report a refusal only in the text of their own errors
            is_refusal = any(word in reason.lower() for word in ("auth", "password", "permission", "certificate"))
            hint = CREDENTIALS_HINT if is_refusal else RequestStoreUnavailable.hint
            raise RequestStoreUnavailable(f"{self._url}: {reason[:300]}", hint=hint) from None

    async def _reload_certificates(self) -> None:
        """Replace the client if the files have changed, because it reconnects with those that it read first."""
        if stamp(self._tls) == self._tls_stamp:
            return
        old_clients = (self.client, *self._sentinels)
        self._build_client()
        await asyncio.gather(*(client.aclose() for client in old_clients), return_exceptions=True)

    def is_shard_down(self, name: str) -> bool:
        """Return whether a key is on a shard that does not respond, although others do."""
        if not self.down_shards:
            return False
        try:
            return self.client.get_node_from_key(name).name in self.down_shards
        except exceptions.SlotNotCoveredError:
            return True

    async def execute(self, commands: Sequence[Command]) -> list[Any]:
        """Send independent commands in one round trip. A script's text is sent only if its server lacks it.

        Those for a shard that is down fail at once, or the calls that wait for it would leave no room for any other.
        """
        if self.down_shards:
            reachable = [command for command in commands if not self.is_shard_down(_key_of(command))]
            if len(reachable) < len(commands):
                await self.execute(reachable)
                raise self.make_shard_error()
        replies = await self._send([_refer_by_digest(command) for command in commands])
        missing = [number for number, reply in enumerate(replies) if isinstance(reply, exceptions.NoScriptError)]
        for number, reply in zip(missing, await self._send([commands[number] for number in missing]), strict=True):
            replies[number] = reply
        for reply in replies:
            if isinstance(reply, Exception):
                raise reply
        return replies

    async def _send(self, commands: Sequence[Command]) -> list[Any]:
        if not commands:
            return []
        pipeline = self.client.pipeline(transaction=False)
        for command in commands:
            pipeline.execute_command(*command)
        return list(await pipeline.execute(raise_on_error=False))  # raising would quote the command, with its prompt

    def make_shard_error(self) -> RequestStoreUnavailable:
        return RequestStoreUnavailable(
            f"{self._url}: the shard at {', '.join(sorted(self.down_shards))} does not respond",
            hint="start that server, or fail over to its replica",
        )

    async def read_info(self, *sections: str) -> dict[str, dict[str, Any]]:
        """Return INFO of every primary that responds, by address, and note the others in `down_shards`."""
        if not isinstance(self.client, RedisCluster):
            return {self._url: await self.client.info(*sections)}
        await self.client.initialize()
        calls = {node.name: self.client.info(*sections, target_nodes=node) for node in self.client.get_primaries()}
        replies = await asyncio.gather(*calls.values(), return_exceptions=True)
        infos = {name: reply for name, reply in zip(calls, replies, strict=True) if isinstance(reply, dict)}
        if not infos:  # the trouble may well be ours
            self.down_shards = frozenset()
            raise exceptions.ConnectionError(str(replies[0]) if replies else "the Cluster has no primary")
        self.down_shards = frozenset(calls.keys() - infos.keys())
        return infos

    async def close(self) -> None:
        # closing a connection to a server that has gone can time out
        await asyncio.gather(*(client.aclose() for client in (self.client, *self._sentinels)), return_exceptions=True)


def _build_options(address: RequestStoreAddress, credentials: RequestStoreCredentials) -> dict[str, Any]:
    options: dict[str, Any] = {
        "protocol": 2,
        "retry": Retry(NoBackoff(), 0),
        "socket_timeout": TIMEOUT,
        "socket_connect_timeout": TIMEOUT,
    }
    if credentials.password_file is not None:
        options["credential_provider"] = _PasswordFile(credentials)
    if address.tls:
        options |= {"ssl": True, "ssl_check_hostname": True}
        if (files := credentials.tls) is not None:
            options |= {"ssl_ca_certs": files.ca, "ssl_certfile": files.cert, "ssl_keyfile": files.key}
    return options


def _key_of(command: Command) -> str:
    key = command[3] if command[0] in ("EVAL", "EVAL_RO") else command[1]
    return key.decode() if isinstance(key, bytes) else str(key)


def _refer_by_digest(command: Command) -> Command:
    if command[0] not in ("EVAL", "EVAL_RO"):
        return command
    return (str(command[0]).replace("EVAL", "EVALSHA"), _hash_script(str(command[1])), *command[2:])


@cache
def _hash_script(script: str) -> str:
    return hashlib.sha1(script.encode(), usedforsecurity=False).hexdigest()
