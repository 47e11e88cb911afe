"""`infctl doctor`: diagnose cluster problems and suggest fixes."""

from typing import Any

import typer

from infctl.cli import io
from infctl.cli.options import ClusterFlags, TableFormat, check_output
from infctl.cli.output.data import print_json, print_yaml
from infctl.cli.output.table import print_cells
from infctl.cli.runner import run_async
from infctl.cli.tree import leaf
from infctl.client.diagnose.cluster_doctor import examine_cluster
from infctl.view.doctor.cluster_report import HEADS, document, ordered, summary, worst
from infctl.view.wrap import hang

HELP = """Diagnose cluster problems and suggest fixes. Changes nothing.

Pools that should serve and do not come first, each with its cause. It also checks groups, nodes and their hosts,
gateways, waiting operations, etcd, the request store, clocks, leases, versions, certificates and stale keys. Exit code
0: no check is bad; 1: at least one is; 3: etcd is unreachable. For the GPUs of this host, use `infctl node doctor`.

\b
Examples:
  infctl doctor
  infctl doctor -o json | jq '.checks[] | select(.answer != "ok")'
"""


def command() -> Any:
    return leaf("doctor", doctor, HELP)


def doctor(cluster_flags: ClusterFlags, output: TableFormat = "table") -> None:
    check_output(output, "table", "json", "yaml")
    cluster_target = cluster_flags.resolve()
    diagnosis = run_async(examine_cluster(cluster_target))
    checks = diagnosis.checks
    if output == "table":
        ordered_checks = ordered(checks)
        print_cells(HEADS, [(c.answer.upper(), c.check, c.message) for c in ordered_checks], headers=True, flex=True)
        if hints := dict.fromkeys(f"{c.check}: {c.hint}" for c in ordered_checks if c.hint):
            io.out("\nWhat to do")
            for hint in hints:
                for line in hang("  ", io.printable(hint), "    ", io.width()):
                    io.out(line)
        io.out(f"\n{io.printable(summary(cluster_target.cluster, checks))}")
    else:
        (print_json if output == "json" else print_yaml)(document(cluster_target.cluster, checks))
    if worst(checks) == "bad":
        raise typer.Exit(1 if diagnosis.is_reachable else 3)
