"""Check that the shipped Prometheus rules and Grafana dashboard are valid and use only exported metrics."""

import json
import re
from pathlib import Path
from typing import Any

import yaml

from infctl_daemon.controller.metrics import CONTROLLER_METRICS
from infctl_daemon.gateway.metrics import GATEWAY
from infctl_daemon.node.metrics import NODE
from infctl_daemon.runtime.exposition import EXPOSITION_METRICS
from infctl_daemon.runtime.metrics import Metric, MetricKind
from infctl_daemon.runtime.process_metrics import PROCESS
from tests.support.monitoring.promtool import promtool

CONFIGS = Path(__file__).parents[2] / "configs"
RULES = sorted((CONFIGS / "prometheus").glob("*.yaml"))
DASHBOARD: dict[str, Any] = json.loads((CONFIGS / "grafana" / "infctl.json").read_text())
PANEL_QUERIES = [target["expr"] for panel in DASHBOARD["panels"] for target in panel.get("targets", ())]
NAME = re.compile(r"\binfctl[_:][a-z0-9_:]+")


def samples(metric: Metric) -> set[str]:
    if metric.kind is MetricKind.HISTOGRAM:
        return {f"{metric.name}_{part}" for part in ("bucket", "sum", "count")}
    return {metric.exported_name}


def rules() -> list[dict[str, Any]]:
    return [rule for path in RULES for group in yaml.safe_load(path.read_text())["groups"] for rule in group["rules"]]


def test_queries_use_only_exported_or_recorded_series() -> None:
    catalogues = (GATEWAY, NODE, CONTROLLER_METRICS, PROCESS, EXPOSITION_METRICS)
    exported = {name for catalogue in catalogues for metric in catalogue for name in samples(metric)}
    exported |= {rule["record"] for rule in rules() if "record" in rule}
    queried = {name for text in (*PANEL_QUERIES, *(rule["expr"] for rule in rules())) for name in NAME.findall(text)}
    assert len(queried) > 30
    assert sorted(queried - exported) == []


def test_promtool_accepts_the_rules_and_dashboard_queries(tmp_path: Path) -> None:
    filled = [expr.replace("$__rate_interval", "5m").replace("$cluster", ".*") for expr in PANEL_QUERIES]
    assert not any("$" in expr for expr in filled)
    panels = tmp_path / "panels.yaml"
    panel_rules = [{"record": f"panel:{n}", "expr": expr} for n, expr in enumerate(filled)]
    panels.write_text(yaml.safe_dump({"groups": [{"name": "panels", "rules": panel_rules}]}))
    code, output = promtool("check", "rules", "--lint-fatal", *RULES, panels)
    assert code == 0, output


def test_alerts_fire_only_after_the_fault(tmp_path: Path) -> None:
    """The series have one sample per minute and are healthy for the first five minutes."""
    instance = '{instance="gw1"}'
    certificate = '{instance="gw1",file="etcd.pem"}'
    faulty_series = {
        "infctl_gateway_sequence_gaps_total" + instance: "0x5 1x9",
        'infctl_gateway_migrations_total{instance="gw1",kind="process",outcome="resumed"}': "0x5 4x9",
        'infctl_gateway_migrations_total{instance="gw1",kind="process",outcome="failed"}': "0x5 4x9",
        'infctl_gateway_endpoints{instance="gw1",state="ready"}': "2x5 0x9",
        "infctl_gateway_store_away" + instance: "0x5 1x9",
        "infctl_process_certificate_expiry_seconds" + certificate: f"{21 * 86400 + 300}x14",
    }
    firing_labels = {
        "InfctlSequenceGap": instance,
        "InfctlNoWorkers": instance,
        "InfctlStoreAway": instance,
        "InfctlCertificateExpires": certificate,
        "InfctlStreamsNotResumed": "",
    }
    series = [{"series": name, "values": values} for name, values in faulty_series.items()]
    alert_rules = {rule["alert"]: rule for rule in rules() if "alert" in rule}
    expected = [
        {
            "eval_time": at,
            "alertname": alert,
            "exp_alerts": [_expected_alert(alert_rules[alert], firing_labels[alert])] if fires else [],
        }
        for alert in (*firing_labels, "InfctlPoison")
        for at, fires in (("4m", False), ("12m", alert in firing_labels))
    ]
    for model, groups, survives in (("alone", "1x30", "0x30"), ("pair", "2x5 1x25", "1x5 0x25")):
        series += [
            {"series": f'infctl_gateway_model_groups{{model="{model}"}}', "values": groups},
            {"series": f'infctl_gateway_model_survives_largest_loss{{model="{model}"}}', "values": survives},
        ]
    firing = {"labels": '{model="pair"}', "value": 1}
    spare = {"expr": 'sum by (model) (ALERTS{alertname="InfctlNoSpareGroup"})', "eval_time": "25m"}
    test = {"interval": "1m", "input_series": series, "alert_rule_test": expected}
    test["promql_expr_test"] = [spare | {"exp_samples": [firing]}]
    file = tmp_path / "test.yaml"
    file.write_text(yaml.safe_dump({"rule_files": [str(path) for path in RULES], "tests": [test]}))
    code, output = promtool("test", "rules", file)
    assert code == 0, output


def test_only_pools_in_trouble_raise_alerts(tmp_path: Path) -> None:
    series = []
    for pool, state, updated, unplaced in (
        ("moving", "progressing", "0+1x45", "0x45"),
        ("stuck", "progressing", "1x45", "0x45"),
        ("broken", "reverted", "2x45", "0x45"),
        ("full", "complete", "2x45", "1x45"),
    ):
        series += [
            {"series": f'infctl_controller_rollout{{pool="{pool}",state="{state}"}}', "values": "1x45"},
            {"series": f'infctl_controller_groups{{pool="{pool}",state="updated"}}', "values": updated},
            {"series": f'infctl_controller_groups{{pool="{pool}",state="unplaced"}}', "values": unplaced},
        ]
    alerts = {"stuck": "InfctlRolloutStuck", "broken": "InfctlRolloutFailed", "full": "InfctlGroupsUnplaced"}
    for pool, values in (("slow", "5x45"), ("recovered", "5x30 stale")):
        series.append({"series": f'infctl_gateway_group_slowdown_ratio{{pool="{pool}",group="a"}}', "values": values})
    alerts["slow"] = "InfctlGroupSlow"
    expected = [{"labels": f'{{alertname="{alert}",pool="{pool}"}}', "value": 1} for pool, alert in alerts.items()]
    firing = {"expr": 'sum by (alertname, pool) (ALERTS{alertstate="firing"})', "eval_time": "40m"}
    test = {"interval": "1m", "input_series": series, "promql_expr_test": [firing | {"exp_samples": expected}]}
    file = tmp_path / "test.yaml"
    file.write_text(yaml.safe_dump({"rule_files": [str(path) for path in RULES], "tests": [test]}))
    code, output = promtool("test", "rules", file)
    assert code == 0, output


def test_group_is_down_although_its_retries_change_its_phase(tmp_path: Path) -> None:
    phases_by_group = {
        "retried": ["failed", "loading", "loading", "claiming"] * 7,
        "recovered": ["failed", "loading"] * 12 + ["ready"] * 4,
        "downloading": ["claiming"] * 28,
    }
    series = []
    for group, phases in phases_by_group.items():
        for phase in sorted(set(phases)):
            values = " ".join("1" if current == phase else "stale" for current in phases)
            series.append({"series": f'infctl_node_group_phase{{group="{group}",phase="{phase}"}}', "values": values})
    firing = {"expr": 'count by (group) (ALERTS{alertname="InfctlGroupDown",alertstate="firing"})', "eval_time": "25m"}
    expected = [{"labels": '{group="retried"}', "value": 1}]
    test = {"interval": "1m", "input_series": series, "promql_expr_test": [firing | {"exp_samples": expected}]}
    file = tmp_path / "test.yaml"
    file.write_text(yaml.safe_dump({"rule_files": [str(path) for path in RULES], "tests": [test]}))
    code, output = promtool("test", "rules", file)
    assert code == 0, output


def test_alerts_for_dead_hosts_dead_clusters_and_old_backups(tmp_path: Path) -> None:
    """Each case is a cluster of its own, with one sample per minute. Faults begin after five minutes."""
    alive, dead = "1x60", "1x5 0x55"
    series: dict[str, str] = {}

    def add_host(cluster: str, host: str, values: str, *, listed: str = alive, gateway: str = "") -> None:
        for job, port, up in (("node", 8070, values), ("gateway", 8081, gateway)):
            if up:
                series[f'up{{cluster="{cluster}",job="infctl-{job}",instance="{host}:{port}"}}'] = up
            for control in ("a", "b") if up and listed else ():
                labels = f'cluster="{cluster}",instance="{control}:8070",node="{host}",target="{host}:{port}"'
                series[f"infctl_node_cluster_targets{{{labels}}}"] = listed

    for cluster in ("dead-worker", "dead-control", "dead-gateway", "reboot", "deleted"):
        add_host(cluster, "a", alive, gateway=alive)
    add_host("dead-worker", "c", dead)
    add_host("dead-control", "c", dead, gateway=dead)
    add_host("dead-gateway", "c", alive, gateway=dead)
    add_host("reboot", "c", "1x32 0x7 1x20", gateway="1x32 0x7 1x20")
    add_host("deleted", "c", dead, gateway=dead, listed="1x20 stale")  # it stays a target
    for host in "ab":
        add_host("all-off", host, dead, gateway=dead, listed="1x5 stale")
        add_host("prometheus-restarted", host, "_x30 0x30", gateway="_x30 0x30", listed="")
        add_host("manual", host, alive, gateway=alive, listed="")
    add_host("manual-dead", "a", alive, gateway=alive, listed="")
    add_host("manual-dead", "c", dead, listed="")
    add_host("serve", "a", "", gateway=alive, listed="")
    series['up{cluster="serve",job="other",instance="c:9100"}'] = dead
    day = 86400  # the test's clock starts at 0
    for cluster, taken_at, interval in (
        ("old", -day // 2, day // 2),
        ("weekly", -6 * day, 7 * day),
        ("just-due", 40 * 60 - day - 600, day),
        ("missing", -50 * 365 * day, 365 * day),
    ):
        labels = f'{{cluster="{cluster}",instance="a:8070"}}'
        series[f"infctl_node_last_snapshot_seconds{labels}"] = f"{taken_at}+0x60"
        series[f"infctl_node_snapshot_interval_seconds{labels}"] = f"{interval}x60"
    alerts = [
        ("InfctlHostDown", "dead-worker", "c:8070"),
        ("InfctlHostDown", "dead-control", "c:8070"),
        ("InfctlGatewayDown", "dead-control", "c:8081"),
        ("InfctlGatewayDown", "dead-gateway", "c:8081"),
        ("InfctlHostDown", "manual-dead", "c:8070"),
        ("InfctlClusterDown", "all-off", ""),
        ("InfctlClusterDown", "prometheus-restarted", ""),
        ("InfctlBackupOld", "old", "a:8070"),
        ("InfctlBackupOld", "missing", "a:8070"),
    ]
    expected = [
        {"labels": f'{{alertname="{alert}",cluster="{cluster}"' + (f',instance="{at}"}}' if at else "}"), "value": 1}
        for alert, cluster, at in alerts
    ]
    firing = 'sum by (alertname, cluster, instance) (ALERTS{alertstate="firing"})'
    test = {
        "interval": "1m",
        "input_series": [{"series": name, "values": values} for name, values in series.items()],
        "promql_expr_test": [
            {"expr": firing, "eval_time": "5m", "exp_samples": []},
            {"expr": firing, "eval_time": "40m", "exp_samples": expected},
        ],
    }
    file = tmp_path / "test.yaml"
    file.write_text(yaml.safe_dump({"rule_files": [str(path) for path in RULES], "tests": [test]}))
    code, output = promtool("test", "rules", file)
    assert code == 0, output


def _expected_alert(rule: dict[str, Any], labels: str) -> dict[str, Any]:
    """Return the expected alert, with its templates expanded."""
    filled = {word: text.replace("{{ $labels.instance }}", "gw1") for word, text in rule["annotations"].items()}
    filled["description"] = filled["description"].replace("{{ $value | humanizePercentage }}", "50%")
    filled["description"] = filled["description"].replace("{{ $labels.file }}", "etcd.pem")
    return {"exp_labels": rule["labels"] | dict(re.findall(r'(\w+)="(.*?)"', labels)), "exp_annotations": filled}
