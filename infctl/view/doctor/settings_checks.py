"""Checks that the hosts of a cluster from `infctl cluster init` have the same settings."""

from collections.abc import Iterator, Sequence

from infctl.store.records.access import CONTROL, Identity
from infctl.store.records.settings import NODE
from infctl.view.doctor.cluster_report import Check
from infctl.view.humanize import some_of

NAME = "settings"


def find_differences(identities: Sequence[Identity]) -> dict[str, dict[str, list[str]]]:
    """Return the hosts' names by value, for each key in which they differ."""
    reports = [(host, host.report.settings) for host in identities if host.report and host.report.settings is not None]
    differences = {}
    for key in sorted({key for _, values in reports for key in values}):
        hosts_by_value: dict[str, list[str]] = {}
        for host, values in reports:
            if host.kind == CONTROL or key.startswith(NODE):
                hosts_by_value.setdefault(values.get(key, "the default"), []).append(host.name)
        if len(hosts_by_value) > 1:
            differences[key] = hosts_by_value
    return differences


def check_settings(identities: Sequence[Identity]) -> Iterator[Check]:
    for key, hosts_by_value in find_differences(identities).items():
        values = "; ".join(f"{value} on {some_of(hosts)}" for value, hosts in hosts_by_value.items())
        yield Check(NAME, "warn", f"{key} is {values}", "give all hosts one value with infctl cluster config set")
    for host in identities:
        if host.report and host.report.settings_problem:
            message = f"{host.subject} cannot take the cluster's settings: {host.report.settings_problem}"
            yield Check(NAME, "warn", message, "fix that, and run systemctl restart infctl-cluster there")
        if host.report and host.report.overridden:
            message = f"the cluster's settings override {some_of(host.report.overridden)} of {host.subject}"
            yield Check(NAME, "warn", message, "remove it from the host's file, or use infctl cluster config unset")
