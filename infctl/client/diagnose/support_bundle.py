"""Collects a cluster's support bundle and writes bundles as tar.gz.

Invariant: the support bundle contains only redacted documents and journals: no prompts, output, keys or engine logs.
"""

import asyncio
import io
import json
import os
import socket
import tarfile
import time
from collections.abc import Mapping
from typing import Any, BinaryIO

import msgspec
import yaml

from infctl import __version__
from infctl.adapters.host_files import HostFiles, list_settings, read_host_files
from infctl.client.api.daemon import open_daemon
from infctl.client.connect import ClusterTarget, open_cluster
from infctl.client.diagnose.cluster_doctor import examine_cluster
from infctl.client.diagnose.incidents import CONCURRENCY, fetch_all
from infctl.client.local.processes import boot_id
from infctl.client.state.read import EVERYTHING, list_missing, read_available
from infctl.domain.errors import InfctlError, StoreError
from infctl.store.records.cluster import NodeLease
from infctl.view.doctor.cluster_report import document
from infctl.view.documents.build import documents
from infctl.view.kinds import Kind
from infctl.view.models.resources import as_list
from infctl.view.redact import redacted
from infctl.view.state.snapshot import Snapshot

_ON_THE_HOST = "run sudo infctl debug bundle there"
_HOST_SECONDS = 30.0  # the daemon's 12 s for its journals, and the transfer


async def collect(cluster_target: ClusterTarget) -> dict[str, Any]:
    """Return documents by file name; `about.json` lists what is missing. Raises ConfigError."""
    diagnosis = await examine_cluster(cluster_target)
    missing: list[str] = []
    snapshot = None
    files: dict[str, Any] = {"doctor.json": document(cluster_target.cluster, diagnosis.checks)}
    if not diagnosis.is_reachable:
        missing.append("all etcd data: etcd is not responding")
    else:
        try:
            async with open_cluster(cluster_target) as (store, keys):
                snapshot = await read_available(store, keys, (*EVERYTHING, "verdicts"))
        except StoreError as error:
            missing.append(f"all etcd data: {error.message}")
        else:
            files |= {
                f"{kind.plural}.json": as_list(kind.title, documents(snapshot, kind), snapshot.revision)
                for kind in Kind
            }
            files["intents.json"] = _intents(snapshot)
            files["controller.json"] = msgspec.to_builtins(
                {
                    "leader": snapshot.leader,
                    "pause": snapshot.pause,
                    "pools": [*snapshot.pool_status.values()],
                    "rollouts": snapshot.rollouts,
                }
            )
            listing = await fetch_all(list(snapshot.node_leases.values()), cluster_target)
            files["incidents.json"] = msgspec.to_builtins(listing.incidents)
            missing += [f"incidents of node/{node}: {error.message}" for node, error in sorted(listing.errors.items())]
            missing += list_missing(snapshot)
    texts = await _collect_hosts(snapshot, cluster_target, missing)
    about = {
        "infctl": __version__,
        "cluster": cluster_target.cluster,
        "origin": cluster_target.origin,
        "missing": missing,
    }
    return {"about.json": about, **{name: redacted(value) for name, value in files.items()}, **texts}


async def _collect_hosts(
    snapshot: Snapshot | None, cluster_target: ClusterTarget, missing: list[str]
) -> dict[str, str]:
    """Return every host's settings and journals by file name. Read this host's directly if its daemon sent none."""
    leases = snapshot.node_leases if snapshot else {}
    hosts: dict[str, HostFiles] = {}
    problems = {node: "its daemon is down" for node in (snapshot.node_status if snapshot else ()) if node not in leases}
    semaphore = asyncio.Semaphore(CONCURRENCY)

    async def fetch(node: str, lease: NodeLease) -> None:
        try:
            async with semaphore, asyncio.timeout(_HOST_SECONDS), open_daemon(lease, cluster_target) as api:
                hosts[node] = await api.host_files()
        except TimeoutError:
            problems[node] = "its daemon timed out"
        except InfctlError as error:
            problems[node] = error.message

    await asyncio.gather(*(fetch(node, lease) for node, lease in leases.items()))
    if list_settings() and boot_id() not in {leases[node].boot_id for node in hosts}:
        own = await asyncio.to_thread(read_host_files)
        node = _name_this_host(own)
        node = f"{node}.local" if node in hosts else node
        hosts[node] = own
        if not own.missing:
            problems.pop(node, None)
        elif os.geteuid():
            own.missing.append("what only root can read; use sudo")
    if snapshot is None:
        missing.append(f"journals and settings of other hosts: {_ON_THE_HOST}")
    missing += [
        f"journals and settings of node/{node}: {why}; {_ON_THE_HOST}" for node, why in sorted(problems.items())
    ]
    texts: dict[str, str] = {}
    for node, host in sorted(hosts.items()):
        missing += [f"node/{node}: {what}" for what in host.missing]
        files = {name: yaml.safe_dump(redacted(value), sort_keys=False) for name, value in host.settings.items()}
        files |= {f"{unit}.log": "\n".join(redacted(lines)) + "\n" for unit, lines in host.journals.items()}
        texts |= {f"hosts/{_as_file_name(node)}/{_as_file_name(name)}": text for name, text in files.items()}
    return texts


def _name_this_host(files: HostFiles) -> str:
    return str(files.settings.get("node.yaml", {}).get("node") or socket.gethostname().partition(".")[0])


def _as_file_name(name: str) -> str:
    """Another host chose the name, which must not lead out of the archive's folder."""
    return name.replace("/", "_").lstrip(".") or "_"


def _intents(snapshot: Snapshot) -> list[dict[str, Any]]:
    """Return each intent with its executors' statuses."""
    return [
        msgspec.to_builtins(intent)
        | {
            "status": [
                msgspec.to_builtins(status)
                for (intent_id, _), status in sorted(snapshot.intent_status.items())
                if intent_id == name
            ]
        }
        for name, intent in sorted(snapshot.intents.items())
    ]


def write(files: Mapping[str, Any], folder: str, output: BinaryIO) -> None:
    """Write a tar.gz with one folder. Text and bytes are stored as they are, anything else as JSON."""
    with tarfile.open(fileobj=output, mode="w:gz") as tar:
        for name, value in files.items():
            if isinstance(value, bytes):
                body = value
            else:
                text = value if isinstance(value, str) else json.dumps(value, indent=2, ensure_ascii=False)
                body = text.encode("utf-8", "replace")
            info = tarfile.TarInfo(f"{folder}/{name}")
            info.size = len(body)
            info.mtime = int(time.time())
            info.mode = 0o600
            tar.addfile(info, io.BytesIO(body))
