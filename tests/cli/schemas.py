"""Generates the JSON schemas in `view/schemas` from the document types.

Objects allow additional properties, so that later versions can add fields.
"""

import json
from functools import reduce
from operator import or_
from pathlib import Path
from typing import Any

import jsonschema
import msgspec

from infctl.config.documents.drill import DrillDocument
from infctl.view.doctor.cluster_report import ClusterReportView
from infctl.view.doctor.host_report import HostReportView
from infctl.view.drill.check_report import CheckReportView
from infctl.view.drill.listing import DrillKindView
from infctl.view.drill.report import DrillReportView
from infctl.view.explain.explanation import ExplanationView
from infctl.view.gpu.xid import KernelLineView, XidView
from infctl.view.history.requests import RequestView
from infctl.view.history.usage import UsageView
from infctl.view.kinds import Kind
from infctl.view.models import resources as models
from infctl.view.models.base import View
from infctl.view.models.watch import WatchLine
from infctl.view.reports.audit import AuditView
from infctl.view.reports.capacity import LossView
from infctl.view.reports.controller import ControllerView
from infctl.view.reports.kv_store import KvStoreReportView
from infctl.view.reports.revisions import RevisionView
from infctl.view.reports.slo import ObjectiveView
from infctl.view.reports.tools import ToolExecutionView
from infctl.view.streams.outcomes import StreamOutcomeView
from infctl.view.streams.report import StreamReportView
from infctl.view.top.loads import GatewayLoad, GpuLoad, GroupLoad, KeyLoad, NodeLoad, PoolLoad

FOLDER = Path(__file__).parents[2] / "infctl/view/schemas"
_REF = "#/$defs/"
_DRAFT = "https://json-schema.org/draft/2020-12/schema"


def list_type(kind: Kind | None) -> type[msgspec.Struct]:
    """Return the type of `infctl get KIND -o json`; None means mixed kinds."""
    item: Any = models.OF_KIND[kind] if kind else reduce(or_, models.OF_KIND.values())
    return _define_list(f"{kind.title if kind else ''}List", item)


def _define_list(title: str, item: Any) -> type[msgspec.Struct]:
    fields: list[tuple[str, Any]] = [
        ("api_version", models.ApiVersion),
        ("metadata", models.ListMetadata),
        ("items", list[item]),
    ]
    namespace = {"__doc__": "A list of objects. A single object is also returned as a list."}
    view_type: type[msgspec.Struct] = msgspec.defstruct(
        title, fields, bases=(View,), namespace=namespace, tag_field="kind", tag=title
    )
    return view_type


def schemas() -> dict[str, dict[str, Any]]:
    """Return all schemas by file name."""
    kinds: list[Kind | None] = [*Kind, None]
    lists = {(f"{kind.plural}.json" if kind else "list.json"): list_type(kind) for kind in kinds}
    contexts = _define_list("ContextList", models.ContextView)
    others: dict[str, Any] = {
        "version.json": models.VersionView,
        "contexts.json": contexts,
        "config.json": models.ConfigView,
        "diff.json": _define_list("DiffList", models.DiffView),
        "audit.json": _define_list("AuditList", AuditView),
        "explanations.json": _define_list("ExplanationList", ExplanationView),
        "watch-line.json": WatchLine,
        "node-loads.json": _define_list("NodeLoadList", NodeLoad),
        "pool-loads.json": _define_list("PoolLoadList", PoolLoad),
        "group-loads.json": _define_list("GroupLoadList", GroupLoad),
        "gpu-loads.json": _define_list("GpuLoadList", GpuLoad),
        "gateway-loads.json": _define_list("GatewayLoadList", GatewayLoad),
        "key-loads.json": _define_list("KeyLoadList", KeyLoad),
        "xid.json": XidView,
        "kernel-line.json": KernelLineView,
        "host-report.json": HostReportView,
        "cluster-report.json": ClusterReportView,
        "controller.json": ControllerView,
        "revisions.json": _define_list("RevisionList", RevisionView),
        "losses.json": _define_list("LossList", LossView),
        "objectives.json": _define_list("ObjectiveList", ObjectiveView),
        "check-report.json": CheckReportView,
        "drills.json": _define_list("DrillList", DrillKindView),
        "drill-reports.json": _define_list("DrillReportList", DrillReportView),
        "stream-outcomes.json": _define_list("StreamOutcomeList", StreamOutcomeView),
        "requests.json": _define_list("RequestList", RequestView),
        "usage.json": _define_list("UsageList", UsageView),
        "stream-reports.json": _define_list("StreamReportList", StreamReportView),
        "kv-stores.json": _define_list("KvStoreList", KvStoreReportView),
        "tool-executions.json": _define_list("ToolExecutionList", ToolExecutionView),
    }
    return {name: _output_schema(view_type) for name, view_type in (lists | others).items()} | {
        "drill.json": _input_schema(DrillDocument)
    }


def _input_schema(document: type[DrillDocument]) -> dict[str, Any]:
    """Return the schema of a user-written document; its validation is stricter than a schema can express."""
    return {"$schema": _DRAFT, **document.model_json_schema()}


def text_of(schema: dict[str, Any]) -> str:
    return json.dumps(schema, indent=2, ensure_ascii=False) + "\n"


def _output_schema(view_type: Any) -> dict[str, Any]:
    body = msgspec.json.schema(view_type, ref_template=_REF + "{name}")
    names = {name: name.removesuffix("View") for name in body["$defs"]}
    renamed: dict[str, Any] = _rename_classes(body, names)
    return {"$schema": _DRAFT, **renamed}


def _rename_classes(value: Any, names: dict[str, str]) -> Any:
    """Replace class names with the names that documents use."""
    if isinstance(value, list):
        return [_rename_classes(v, names) for v in value]
    if isinstance(value, dict):
        return {names.get(k, k): _rename_classes(v, names) for k, v in value.items()}
    if isinstance(value, str):
        head = _REF if value.startswith(_REF) else ""
        return head + names.get(value[len(head) :], value[len(head) :])
    return value


def shipped(name: str) -> Any:
    schema = json.loads((FOLDER / name).read_text())
    jsonschema.Draft202012Validator.check_schema(schema)
    return jsonschema.Draft202012Validator(schema)
