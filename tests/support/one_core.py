"""A gateway's middle in this process, with one engine behind it that a test makes up."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

import aiohttp
from aiohttp import web
from aiohttp.test_utils import TestServer
from msgspec.structs import replace

from infctl.adapters.memory_store import MemoryStore
from infctl.domain.admission import Bounds
from infctl.domain.model import Limits
from infctl.store.keys import Keys
from infctl.store.records import EndpointRecord, Secret
from infctl_daemon.gateway.core import Core
from infctl_daemon.gateway.fleet import Fleet
from infctl_daemon.gateway.journal import Journal
from infctl_daemon.gateway.ledger import JournalSettings, Ledger
from infctl_daemon.runtime.recorder import Recorder


@asynccontextmanager
async def one_core(engine: web.Application, record: EndpointRecord, tokenizer: Any = "known") -> AsyncIterator[Core]:
    """`record` is how the engine is registered; its address is filled in."""
    store, keys = MemoryStore(), Keys()
    vocabularies: Any = SimpleNamespace(get=lambda digest: tokenizer, count=1)
    fleet, journal = Fleet(store, keys, vocabularies), Journal(store)
    async with TestServer(engine) as server, aiohttp.ClientSession() as http:
        leases = dict.fromkeys(("live_lease", "fading_lease", "own_lease"), lambda: 0)
        ledger = Ledger(store, journal, keys, lambda: 0, JournalSettings())
        core = Core("gw1", keys, Limits(), fleet, journal, ledger, Recorder("gw", ""), http, bounds=Bounds(), **leases)
        fleet.put_secret(record.group, Secret(launch=record.launch, api_key="k"))
        fleet.put_endpoint(replace(record, url=str(server.make_url(""))))
        try:
            yield core
        finally:
            core.spares.close()
