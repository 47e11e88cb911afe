"""Finds the model and the gateways for `infctl chat`."""

import ssl

import httpx

from infctl.client.api.gateway_tls import trust_gateways
from infctl.client.connect import ClusterTarget, open_cluster
from infctl.client.state.read import read_prefixes
from infctl.config.host_address import dialable
from infctl.domain.errors import NotFound, StoreError, UsageError
from infctl.store.pool_revisions import pool_for_revision


async def find_model(cluster_target: ClusterTarget, name: str) -> tuple[str, list[str], ssl.SSLContext]:
    """Return the model that `name` stands for, by default the only one, the gateways' URLs and what verifies them.

    Raises InfctlError.
    """
    async with open_cluster(cluster_target) as (store, keys):
        snapshot = await read_prefixes(store, keys, ("pools", "gateways"))
    pools = dict(snapshot.pools)
    for pool_name, status in snapshot.pool_status.items():
        if pool_name in pools:  # after a revert, nothing serves the spec's model
            pools[pool_name] = pool_for_revision(pools[pool_name], status, status.target)
    models = sorted({pool.model for pool in pools.values()})
    hint = f"models: {', '.join(models)}" if models else "start one with infctl serve MODEL"
    if not name and len(models) > 1:
        raise UsageError("name the model to chat with", hint=hint)
    name = name or next(iter(models), "")
    if name not in models and (pool := pools.get(name.removeprefix("pool/"))):
        name = pool.model
    if name.partition(":")[0] not in models:  # `model:adapter`
        raise NotFound(f"no pool serves {name or 'a model'}", hint=hint)
    if not snapshot.gateways:
        raise NotFound("no gateway is running", hint="infctl doctor")
    gateways = sorted(snapshot.gateways.values(), key=lambda gateway: bool(gateway.drained or gateway.replaced_by))
    urls = list(dict.fromkeys(dialable(gateway.url) for gateway in gateways))
    return name, urls, trust_gateways(cluster_target, gateways)


async def asks_for_key(cluster_target: ClusterTarget, url: str) -> bool:
    """Check whether a gateway needs an API key. In doubt it does."""
    try:
        async with open_cluster(cluster_target) as (store, keys):
            gateways = (await read_prefixes(store, keys, ("gateways",))).gateways.values()
        async with httpx.AsyncClient(verify=trust_gateways(cluster_target, gateways), trust_env=False) as http:
            return not (await http.get(f"{dialable(url)}/v1/models")).is_success
    except httpx.HTTPError, StoreError:
        return True
