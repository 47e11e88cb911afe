"""The top-level command tree: help sections, one-line summaries and the module of each command."""

from __future__ import annotations

from importlib import import_module
from typing import Any

from infctl.cli.tree import Entry, LazyGroup

# Command names from other tools, and the infctl command to suggest for each.
SYNONYMS = {
    "list": "get",
    "ls": "get",
    "show": "get",
    "ps": "get",
    "inspect": "describe",
    "log": "logs",
    "tail": "logs",
    "create": "apply",
    "run": "serve",
    "launch": "serve",
    "up": "dev up",
    "down": "dev down",
    "start": "dev up",
    "stop": "dev down",
    "status": "get groups",
    "rollback": "rollout undo",
    "context": "config",
    "contexts": "config get-contexts",
}

HELP = "Cluster manager for fleets of SGLang inference workers."

EPILOG = """\b
Exit codes: infctl help exit-codes
Selecting a cluster: infctl help contexts"""


def build() -> LazyGroup:
    """Build the command tree. A command's module is imported only when the command is used."""
    return LazyGroup(
        "infctl",
        help=HELP,
        epilog=EPILOG,
        synonyms=SYNONYMS,
        sections={
            "Serve": {
                "serve": _in("serve", "Serve a model on this machine; takes SGLang's flags."),
                "chat": _in("chat", "Chat with a pool, and see when a stream migrates."),
            },
            "Inspect": {
                "get": _in("get", "List objects as a table, JSON or YAML."),
                "describe": _in("describe", "Show an object's details and suggested next steps."),
                "doctor": _in("doctor", "Diagnose cluster problems and suggest fixes."),
                "streams": _in("streams", "List, inspect, follow and replay streams."),
                "debug": _in("debug", "Collect diagnostics for a bug report."),
                "explain": _in("explain", "Explain routing decisions, migrations and faults."),
                "logs": _in("logs", "Print a group's engine log."),
                "top": _in("top", "Show the load by node, group, GPU, gateway or key."),
                "dashboard": _in("dashboard", "Open the interactive terminal dashboard."),
                "plan": _in("plan", "Check whether streams would survive losing groups or nodes."),
                "slo": _in("slo", "Show recovery SLOs and error budgets."),
                "events": _in("events", "Show cluster events or the audit log."),
                "wait": _in("wait", "Wait until an object is ready, drained or deleted."),
            },
            "Manage": {
                "apply": _in("apply", "Create or update pools and groups from YAML files."),
                "diff": _in("diff", "Show what apply would change."),
                "delete": _in("delete", "Delete a group or a pool."),
                "scale": _in("scale", "Change the number of a pool's replicas."),
                "rollout": _in("rollout", "Follow, pause or undo the rollout of a pool's template."),
                "controller": _in("controller", "Show, pause or resume the controller."),
                "policy": _in("policy", "Show or edit the GPU fault policy and the SLOs."),
                "drain": _in("drain", "Let a group, a node or a gateway finish its streams."),
                "undrain": _in("undrain", "Cancel a drain, or restart what was drained."),
                "restart": _in("restart", "Drain a group, then start it again."),
                "migrate": _in("migrate", "Move running streams to another group."),
                "cancel": _in("cancel", "Cancel running streams."),
                "tools": _in("tools", "List tool executions, and resolve unknown outcomes."),
                "kv": _in("kv", "Inspect, verify and clean the KV that groups share."),
                "bump": _in("bump", "Fence a group's current launch, even if its daemon is down."),
                "cordon": _in("cordon", "Block new launches on a node."),
                "uncordon": _in("uncordon", "Allow new launches on a node again."),
            },
            "GPUs": {
                "gpu": _in("gpu", "Inspect GPUs and clear their findings."),
                "incident": _in("incident", "List and export GPU incident bundles."),
                "xid": _in("xid", "Explain NVIDIA Xid errors and find them in kernel logs."),
                "node": _in("node", "Diagnose the GPUs of this host."),
            },
            "Develop and test": {
                "dev": _in("dev", "Run a local development cluster."),
                "demo": _in("demo", "Kill a rank mid-stream and watch the stream recover."),
                "drill": _in("drill", "Inject a fault and verify the recovery guarantees."),
            },
            "Setup": {
                "auth": _in("auth", "Manage etcd roles and gateway API keys."),
                "config": _in("config", "List and switch cluster contexts."),
                "completion": _in("completion", "Print a completion script for bash, zsh or fish."),
                "version": _in("version", "Print the version."),
                "help": _in("help_topics", "Show help on a command or a topic, such as exit-codes."),
            },
        },
    )


def _in(module: str, short: str) -> Entry:
    def load() -> Any:
        return import_module(f"infctl.cli.commands.{module}").command()

    return short, load
