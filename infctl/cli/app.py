"""The top-level command tree: help sections, one-line summaries and the module of each command."""

from importlib import import_module
from typing import Any

from typer import Abort, Exit, TyperException

from infctl.cli import io
from infctl.cli.errors import show, show_bug, show_error
from infctl.cli.tree import Entry, LazyGroup
from infctl.domain.errors import InfctlError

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
    "pull": "models fetch",
    "launch": "serve",
    "up": "dev up",
    "down": "dev down",
    "start": "serve",
    "stop": "serve --stop",
    "status": "get groups",
    "rollback": "rollout undo",
    "context": "config",
    "contexts": "config get-contexts",
}

HELP = """Cluster manager for fleets of SGLang inference workers.

Start with `infctl demo`: it kills a simulated engine in mid-stream, and needs no GPU. Then serve a real model with
`infctl serve MODEL`.

A group is one SGLang engine; a pool is the groups that serve one model."""

EPILOG = """\b
Exit codes: infctl help exit-codes
Selecting a cluster: infctl help contexts"""


def run_command(argv: list[str], *, as_json: bool) -> int:
    """Run a command of the tree, show any error, and return the exit code."""
    try:
        result = build().main(args=argv, prog_name="infctl", standalone_mode=False)
        return result if isinstance(result, int) else 0
    except Exit as error:
        return error.exit_code
    except Abort:
        io.err("aborted")
        return 1
    except TyperException as error:
        context = getattr(error, "ctx", None)  # only usage errors have one, and their class is private
        command_path = context.command_path if context is not None else "infctl"
        message = error.format_message().replace(": Value error, ", ": ", 1)  # pydantic's label says nothing
        show(message, "Usage", f"{command_path} --help", 2, as_json=as_json)
        return 2
    except InfctlError as error:
        show_error(error, as_json=as_json)
        return error.exit_code
    except Exception as error:
        show_bug(error, as_json=as_json)
        return 70


def build() -> LazyGroup:
    """Build the command tree. A command's module is imported only when the command is used."""
    return LazyGroup(
        "infctl",
        help=HELP,
        epilog=EPILOG,
        synonyms=SYNONYMS,
        sections={
            "Serve": {
                "serve": _lazy_command("serve", "Serve a model on this machine; takes SGLang's flags."),
                "deploy": _lazy_command("deploy", "Run a model in the current cluster; takes SGLang's flags."),
                "chat": _lazy_command("chat", "Chat with a pool, and see when a stream migrates."),
            },
            "Inspect": {
                "get": _lazy_command("get", "List objects as a table, JSON or YAML."),
                "describe": _lazy_command("describe", "Show an object's details and suggested next steps."),
                "doctor": _lazy_command("doctor", "Diagnose cluster problems and suggest fixes."),
                "streams": _lazy_command("streams", "List, inspect, follow and replay streams."),
                "debug": _lazy_command("debug", "Collect diagnostics for a bug report."),
                "explain": _lazy_command("explain", "Explain a slow request, routing decisions and faults."),
                "logs": _lazy_command("logs", "Print a group's engine log."),
                "top": _lazy_command("top", "Show the load by node, group, GPU, gateway or key."),
                "usage": _lazy_command("usage", "Show past requests, tokens and latency by key and model."),
                "dashboard": _lazy_command("dashboard", "Open the interactive terminal dashboard."),
                "plan": _lazy_command("plan", "Check whether streams would survive losing groups or nodes."),
                "slo": _lazy_command("slo", "Show recovery SLOs and error budgets."),
                "events": _lazy_command("events", "Show cluster events or the audit log."),
                "wait": _lazy_command("wait", "Wait until an object is ready, drained or deleted."),
            },
            "Manage": {
                "apply": _lazy_command("apply", "Create or update pools and groups from YAML files."),
                "diff": _lazy_command("diff", "Show what apply would change."),
                "delete": _lazy_command("delete", "Delete a group, pool, node, user or verdict."),
                "scale": _lazy_command("scale", "Change the number of a pool's replicas."),
                "rollout": _lazy_command("rollout", "Follow, pause or undo the rollout of a pool's template."),
                "controller": _lazy_command("controller", "Show, pause or resume the controller."),
                "policy": _lazy_command("policy", "Show or edit the GPU fault policy and the SLOs."),
                "drain": _lazy_command("drain", "Let a group, node, GPU or gateway finish its streams."),
                "undrain": _lazy_command("undrain", "Cancel a drain, or restart what was drained."),
                "restart": _lazy_command("restart", "Drain a group, then start it again."),
                "migrate": _lazy_command("migrate", "Move running streams to another group."),
                "cancel": _lazy_command("cancel", "Cancel running streams."),
                "tools": _lazy_command("tools", "List tool executions, and resolve unknown outcomes."),
                "models": _lazy_command("models", "Download weights in advance, or remove unused ones."),
                "kv": _lazy_command("kv", "Inspect, verify and clean the KV that groups share."),
                "bump": _lazy_command("bump", "Take the streams off a group whose node hangs."),
                "cordon": _lazy_command("cordon", "Block new launches on a node or a GPU."),
                "uncordon": _lazy_command("uncordon", "Allow new launches on a node or a GPU again."),
            },
            "GPUs": {
                "gpu": _lazy_command("gpu", "Inspect GPUs and clear their findings."),
                "incident": _lazy_command("incident", "List and export GPU incident bundles."),
                "xid": _lazy_command("xid", "Explain NVIDIA Xid errors and find them in kernel logs."),
                "node": _lazy_command("node", "Diagnose the GPUs of this host."),
            },
            "Develop and test": {
                "dev": _lazy_command("dev", "Run a local development cluster."),
                "demo": _lazy_command("demo", "Kill a rank mid-stream and watch the stream recover."),
                "drill": _lazy_command("drill", "Inject a fault and verify the recovery guarantees."),
            },
            "Setup": {
                "cluster": _lazy_command("cluster", "Set up, upgrade and back up a cluster under systemd."),
                "login": _lazy_command("login", "Log in to a cluster with a token from its admin."),
                "auth": _lazy_command("auth", "Manage etcd roles and gateway API keys."),
                "config": _lazy_command("config", "List and switch cluster contexts."),
                "completion": _lazy_command("completion", "Print a completion script for bash, zsh or fish."),
                "version": _lazy_command("version", "Print the version."),
                "help": _lazy_command("help_topics", "Show help on a command or a topic, such as exit-codes."),
            },
        },
    )


def _lazy_command(module: str, summary: str) -> Entry:
    def load() -> Any:
        return import_module(f"infctl.cli.commands.{module}").command()

    return summary, load
