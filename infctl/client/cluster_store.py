"""etcd as commands read it: with the stream records and events that gateways keep in Valkey, if they do."""

from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing, suppress

from msgspec.structs import replace

from infctl.adapters.etcd import EtcdStore
from infctl.adapters.migrating_store import merge
from infctl.adapters.polling_watch import watch_by_polling
from infctl.adapters.request_store_finder import RequestStoreFinder
from infctl.config.security.request_store import load_environment_credentials
from infctl.domain.errors import RequestStoreUnavailable, StoreError
from infctl.ports.login import PasswordLogin
from infctl.ports.store import Alive, KeyValue, RangeResult, WatchItem
from infctl.ports.tls import TlsFiles
from infctl.store.keys import Keys


class ClusterStore(EtcdStore):
    """While Valkey is unavailable, reading streams raises RequestStoreUnavailable, and events are only etcd's."""

    def __init__(
        self, endpoints: Sequence[str], keys: Keys, *, tls: TlsFiles | None = None, login: PasswordLogin | None = None
    ) -> None:
        super().__init__(endpoints, tls=tls, login=login)
        self._keys = keys
        self._listed_revisions: dict[
            str, dict[str, int]
        ] = {}  # the revisions in a prefix's last listing, where its watch starts
        self._valkey_events: tuple[KeyValue, ...] = ()
        self.request_store = RequestStoreFinder(
            self, root=keys.root, key=keys.request_store, read_credentials=load_environment_credentials
        )

    async def get(self, key: str, *, timeout: float = 5.0) -> KeyValue | None:
        valkey = await self.request_store.find() if key.startswith(self._keys.streams) else None
        kv = await valkey.get(key, timeout=timeout) if valkey else None
        return kv or await super().get(key, timeout=timeout)

    async def range(
        self, prefix: str, *, limit: int = 0, revision: int = 0, keys_only: bool = False, timeout: float = 10.0
    ) -> RangeResult:
        listing = await super().range(prefix, limit=limit, revision=revision, keys_only=keys_only, timeout=timeout)
        if prefix == self._keys.events:
            with suppress(RequestStoreUnavailable):
                self._valkey_events = await self._list_valkey(prefix, timeout)
            in_valkey = self._valkey_events
        elif prefix.startswith(self._keys.streams):
            in_valkey = await self._list_valkey(prefix, timeout)
        else:
            return listing
        if self.request_store.url:
            listing = replace(listing, kvs=merge(listing.kvs, in_valkey)[: limit or None])
            self._listed_revisions[prefix] = {kv.key: kv.mod_revision for kv in listing.kvs}
        return listing

    async def _list_valkey(self, prefix: str, timeout: float) -> tuple[KeyValue, ...]:
        valkey = await self.request_store.find()
        return (await valkey.range(prefix, timeout=timeout)).kvs if valkey else ()

    async def watch(  # type: ignore[override]
        self, prefix: str, *, start_revision: int, quiet: bool = False
    ) -> AsyncGenerator[WatchItem]:
        """Watch etcd; for streams and events only until gateways use Valkey, and then poll both."""
        if not (self.request_store.url and prefix in (self._keys.streams, self._keys.events)):
            async with aclosing(super().watch(prefix, start_revision=start_revision, quiet=quiet)) as items:
                async for item in items:
                    yield item
                    if isinstance(item, Alive) and await self._is_in_valkey(prefix):
                        break
                else:
                    return
        async with aclosing(
            watch_by_polling(lambda: self.range(prefix), self._listed_revisions.get(prefix))
        ) as changes:
            async for item in changes:
                yield item

    async def _is_in_valkey(self, prefix: str) -> bool:
        with suppress(StoreError):
            return prefix in (self._keys.streams, self._keys.events) and await self.request_store.find() is not None
        return False

    async def close(self) -> None:
        await self.request_store.close()
        await super().close()
