"""Gathers `infctl cluster status`. Without a quorum it still shows which members answer."""

import asyncio
from typing import Any

from infctl.adapters.etcd import EtcdStore
from infctl.adapters.etcd.admin import EtcdAdmin
from infctl.client.connect import ClusterTarget
from infctl.client.diagnose.cluster_doctor import probe_member
from infctl.client.ops.identities import list_identities
from infctl.client.state.read import read_prefixes
from infctl.config.security.tls_files import check_files
from infctl.domain.errors import StoreDenied, StoreUnavailable
from infctl.store.keys import Keys
from infctl.store.records.access import HOST_KINDS, USER_KINDS, HostReport, Identity
from infctl.store.records.cluster import NodeLease
from infctl.store.stamp import text_of


async def read_status(target: ClusterTarget) -> dict[str, Any]:
    status: dict[str, Any] = {"apiVersion": "infctl/v1", "kind": "ClusterStatus", "cluster": target.cluster}
    keys = Keys(target.cluster)
    store = EtcdStore(target.endpoints, tls=check_files(target.tls, target.origin), login=target.login)
    try:
        identities = await list_identities(store, keys)
        snapshot = await read_prefixes(store, keys, ("nodes",))
        members = await EtcdAdmin(store).members()
        if target.after_use:
            await target.after_use(store, keys)
    except StoreDenied:
        raise
    except StoreUnavailable as error:
        probes = await asyncio.gather(*(_probe(target, endpoint, endpoint) for endpoint in target.endpoints))
        return status | {"quorum": False, "problem": error.message, "members": probes, "hosts": [], "users": []}
    finally:
        await store.close()
    probes = await asyncio.gather(
        *(
            _probe(
                target, member.name or member.peer_urls[0], "" if member.learner else "".join(member.client_urls[:1])
            )
            for member in sorted(members, key=lambda member: member.name)
        )
    )
    hosts = {identity.name: identity for identity in identities if identity.kind in HOST_KINDS}
    names = sorted({*hosts, *snapshot.node_status})
    return status | {
        "quorum": True,
        "members": probes,
        "hosts": [_describe_host(name, hosts.get(name), snapshot.node_leases.get(name)) for name in names],
        "users": [{"name": user.name, "role": user.kind} for user in identities if user.kind in USER_KINDS],
    }


async def _probe(target: ClusterTarget, name: str, url: str) -> dict[str, Any]:
    if not url:
        return {"name": name, "state": "joining", "version": None}
    if url.startswith("unix://"):  # a local member knows only the name of its socket
        url = next(
            (path for path in target.endpoints if path.endswith(url.removeprefix("unix:/"))), target.endpoints[0]
        )
    if (status := (await probe_member(url, target.tls, target.login)).status) is None:
        return {"name": name, "state": "down", "version": None}
    return {"name": name, "state": "leader" if status.leader == status.member_id else "up", "version": status.version}


def _describe_host(name: str, identity: Identity | None, lease: NodeLease | None) -> dict[str, Any]:
    report = identity.report if identity and identity.report else HostReport()
    expires = min(report.certificates.values(), default=0)
    state = "up" if lease else "down"
    if identity and identity.is_removed:
        state = "removing"
    return {
        "name": name,
        "role": identity.kind if identity else None,
        "address": identity.address if identity else None,
        "state": state,
        "version": lease.version if lease else report.version or None,
        "certificatesExpire": text_of(expires * 1000) if expires else None,
        "lastSnapshot": text_of(report.snapshot_at * 1000) if report.snapshot_at else None,
    }
