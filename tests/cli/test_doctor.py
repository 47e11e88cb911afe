"""`infctl doctor` with a real etcd and with an unreachable one."""

import json

from tests.cli.schemas import shipped
from tests.support.processes.command import Run


def test_doctor_reports_problems_and_fixes(infctl: Run) -> None:
    process = infctl("doctor", "-o", "json")
    report = json.loads(process.stdout)
    shipped("cluster-report.json").validate(report)
    answers = {check["check"]: check["answer"] for check in report["checks"]}
    assert (answers["alarms"], answers["space"]) == ("ok", "ok")
    # the records of the golden cluster are old, and none has a lease
    assert (answers["clocks"], answers["stale keys"]) == ("bad", "warn")
    assert (process.returncode, report["answer"], process.stderr) == (1, "bad", "")
    table = infctl("doctor")
    assert table.returncode == 1
    assert "\nBAD " in table.stdout and "\nWhat to do\n" in table.stdout
    assert table.stdout.splitlines()[-1].startswith("cluster golden: ")


def test_unreachable_etcd_exits_3(infctl: Run) -> None:
    process = infctl("doctor", "--endpoints", "127.0.0.1:1")
    assert process.returncode == 3
    assert "127.0.0.1:1 is not responding" in process.stdout
