"""Collects a cluster's support bundle and writes bundles as tar.gz.

Invariant: the support bundle contains only redacted documents: no prompts, output, keys or engine logs.
"""

from __future__ import annotations

import io
import json
import tarfile
import time
from collections.abc import Mapping
from typing import Any, BinaryIO

import msgspec

from infctl import __version__
from infctl.client.connect import ClusterTarget, open_cluster
from infctl.client.diagnose.cluster_doctor import examine_cluster
from infctl.client.diagnose.incidents import fetch_all
from infctl.client.state.read import EVERYTHING, list_missing, read_available
from infctl.domain.errors import StoreError
from infctl.view.doctor.cluster_report import document
from infctl.view.documents.build import as_list, documents
from infctl.view.kinds import Kind
from infctl.view.redact import redacted
from infctl.view.state.snapshot import Snapshot


async def collect(cluster_target: ClusterTarget) -> dict[str, Any]:
    """Return documents by file name; `about.json` lists what is missing. Raises ConfigError."""
    diagnosis = await examine_cluster(cluster_target)
    missing: list[str] = []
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
                f"{kind.plural}.json": as_list(kind, documents(snapshot, kind), snapshot.revision) for kind in Kind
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
    about = {
        "infctl": __version__,
        "cluster": cluster_target.cluster,
        "origin": cluster_target.origin,
        "missing": missing,
    }
    return {"about.json": about, **{name: redacted(value) for name, value in files.items()}}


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
