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
from infctl.client.state.read import read_available, read_snapshot
from infctl.domain.errors import StoreError
from infctl.view.doctor.cluster_report import document
from infctl.view.documents.build import as_list, documents
from infctl.view.kinds import Kind
from infctl.view.redact import redacted
from infctl.view.state.snapshot import Snapshot


async def collect(place: ClusterTarget) -> dict[str, Any]:
    """Return documents by file name; `about.json` lists what is missing. Raises ConfigError."""
    examined = await examine_cluster(place)
    missing: list[str] = []
    found: dict[str, Any] = {"doctor.json": document(place.cluster, examined.checks)}
    if not examined.answers:
        missing.append("all etcd data: etcd is not responding")
    else:
        try:
            async with open_cluster(place) as (store, keys):
                s = await read_snapshot(store, keys, Kind)
                wanted = await read_available(store, keys, ("intents",))
        except StoreError as error:
            missing.append(f"all etcd data: {error.message}")
        else:
            found |= {f"{kind.plural}.json": as_list(kind, documents(s, kind), s.revision) for kind in Kind}
            found["intents.json"] = _intents(wanted)
            found["controller.json"] = msgspec.to_builtins(
                {"leader": s.leader, "pause": s.pause, "pools": [*s.pool_status.values()], "rollouts": s.rollouts}
            )
            answers = await fetch_all(list(s.node_leases.values()), place)
            found["incidents.json"] = msgspec.to_builtins(answers.incidents)
            missing += [f"incidents of node/{node}: {error.message}" for node, error in sorted(answers.silent.items())]
            missing += [f"{key}: cannot be decoded" for key in s.unreadable]
    about = {"infctl": __version__, "cluster": place.cluster, "origin": place.origin, "missing": missing}
    return {"about.json": about, **{name: redacted(value) for name, value in found.items()}}


def _intents(s: Snapshot) -> list[dict[str, Any]]:
    """Return each intent with its executors' statuses."""
    return [
        msgspec.to_builtins(intent)
        | {"status": [msgspec.to_builtins(said) for (of, _), said in sorted(s.intent_status.items()) if of == name]}
        for name, intent in sorted(s.intents.items())
    ]


def write(files: Mapping[str, Any], folder: str, into: BinaryIO) -> None:
    """Write a tar.gz with one folder. Text and bytes are stored as they are, anything else as JSON."""
    with tarfile.open(fileobj=into, mode="w:gz") as tar:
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
