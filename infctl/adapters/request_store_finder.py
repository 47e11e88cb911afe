"""Finds the request store by the URL that gateways publish in etcd, for the CLI and for node daemons."""

import time
from collections.abc import Callable
from typing import TYPE_CHECKING

import msgspec

from infctl.domain.errors import ConfigError, RequestStoreUnavailable
from infctl.ports.request_store import RequestStoreAddress, RequestStoreCredentials
from infctl.ports.store import Store

if TYPE_CHECKING:
    from infctl.adapters.valkey.store import ValkeyStore

LOOKUP_INTERVAL = 2.0  # seconds: as often as gateways publish their records


class _Published(msgspec.Struct):
    url: str


def encode_url(url: str) -> bytes:
    """Return the value that gateways publish."""
    return msgspec.json.encode({"v": 1, "url": url})


class RequestStoreFinder:
    """`key` is where the URL is published. `url` is the latest one found, or ""."""

    def __init__(
        self, etcd: Store, *, root: str, key: str, read_credentials: Callable[[], RequestStoreCredentials]
    ) -> None:
        self._etcd = etcd
        self._root = root
        self._key = key
        self._read_credentials = read_credentials
        self._next_lookup = 0.0
        self._stores: dict[str, ValkeyStore] = {}
        self.url = ""

    async def find(self) -> ValkeyStore | None:
        """Return None if request data is in etcd. Raises StoreError."""
        try:
            if time.monotonic() >= self._next_lookup:
                published = await self._etcd.get(self._key)
                self.url = msgspec.json.decode(published.value, type=_Published).url if published else ""
                self._next_lookup = time.monotonic() + LOOKUP_INTERVAL
            if self.url and self.url not in self._stores:
                from infctl.adapters.valkey.store import ValkeyStore

                address = RequestStoreAddress.parse(self.url)
                self._stores[self.url] = ValkeyStore(address, self._read_credentials(), self._root)
        except ValueError as error:
            raise RequestStoreUnavailable(f"{self._key} is unreadable: {error}") from None
        except ConfigError as error:
            raise RequestStoreUnavailable(error.message, hint="correct the INFCTL_REQUEST_STORE_ variables") from None
        return self._stores.get(self.url)

    async def close(self) -> None:
        for store in self._stores.values():
            await store.close()
