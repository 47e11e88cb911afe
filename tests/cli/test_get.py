"""`infctl get`: golden tables and documents."""

import json
import re

import pytest
import yaml

from tests.cli.golden_files import GOLDEN, golden
from tests.support.processes.command import Run

KINDS = ["nodes", "gpus", "pools", "groups", "endpoints", "streams", "gateways", "events"]


def mask_volatile(text: str) -> str:
    """Revisions and ages move, and columns with the width of the ages; everything else stands still."""
    text = re.sub(r'("revision"|^  revision): \d+', r"\1: 0", text, flags=re.MULTILINE)
    return re.sub(r"\b\d+d\d+h\b", "AGE", text)


def cells(text: str) -> str:
    """A table without its padding."""
    return "".join(re.sub(r" {2,}", " | ", line.rstrip()) + "\n" for line in text.splitlines())


@pytest.mark.parametrize("kind", KINDS)
def test_documents(infctl: Run, kind: str) -> None:
    process = infctl("get", kind, "-o", "json")
    assert (process.returncode, process.stderr) == (0, "")
    document = json.loads(process.stdout)
    assert document["apiVersion"] == "infctl/v1"
    assert document["kind"] == f"{kind[:-1].capitalize()}List"
    golden(f"{kind}.json", mask_volatile(process.stdout))
    as_yaml = infctl("get", kind, "-o", "yaml")
    assert (as_yaml.returncode, as_yaml.stderr) == (0, "")
    assert mask_volatile(json.dumps(yaml.safe_load(as_yaml.stdout), indent=2)) + "\n" == mask_volatile(process.stdout)
    golden(f"{kind}.yaml", mask_volatile(as_yaml.stdout))


@pytest.mark.parametrize("kind", KINDS)
def test_tables(infctl: Run, kind: str) -> None:
    for form in ("table", "wide"):
        process = infctl("get", kind, "-o", form)
        assert (process.returncode, process.stderr) == (0, "")
        golden(f"{kind}.{form}.txt", cells(mask_volatile(process.stdout)))
    bare = infctl("get", kind, "--no-headers")
    assert cells(mask_volatile(bare.stdout)).splitlines() == (GOLDEN / f"{kind}.table.txt").read_text().splitlines()[1:]


@pytest.mark.parametrize("kind", KINDS)
def test_names_are_addresses(infctl: Run, kind: str) -> None:
    process = infctl("get", kind, "-o", "name")
    assert (process.returncode, process.stderr) == (0, "")
    golden(f"{kind}.name.txt", process.stdout)


def test_several_kinds_at_once(infctl: Run) -> None:
    """Names say of which kind they are, and documents are one list."""
    process = infctl("get", "pools,groups")
    assert (process.returncode, process.stderr) == (0, "")
    golden("several.table.txt", cells(mask_volatile(process.stdout)))
    assert infctl("get", "node/n1", "group/new", "node/n2", "-o", "name").stdout == "node/n1\nnode/n2\ngroup/new\n"
    document = json.loads(infctl("get", "pools,groups", "-o", "json").stdout)
    assert document["kind"] == "List"
    assert [item["kind"] for item in document["items"]] == ["Pool", "Group", "Group"]
    assert yaml.safe_load(infctl("get", "pools,groups", "-o", "yaml").stdout) == document


def test_events_for_one_object(infctl: Run) -> None:
    assert infctl("get", "events", "--for", "group/a", "-o", "name").stdout == "event/e1\n"
    process = infctl("get", "events", "--for", "g/new", "-o", "name")
    assert (process.returncode, process.stdout, process.stderr) == (0, "", "")


def test_one_object_is_a_list_too(infctl: Run) -> None:
    process = infctl("get", "group/a", "-o", "json")
    assert [item["metadata"]["name"] for item in json.loads(process.stdout)["items"]] == ["a"]


def test_found_objects_are_printed_despite_missing_ones(infctl: Run) -> None:
    process = infctl("get", "group/a", "node/n9", "-o", "json")
    assert process.returncode == 5
    assert [item["kind"] for item in json.loads(process.stdout)["items"]] == ["Group"]
    assert json.loads(process.stderr)["error"]["message"] == "node/n9 not found"


def test_unknown_values_are_null(infctl: Run) -> None:
    process = infctl("get", "group", "new", "-o", "json")
    (item,) = json.loads(process.stdout)["items"]
    for name in ("phase", "generation", "launch", "pid", "url", "lastFault"):
        assert item["status"][name] is None


def test_names_headers_and_aliases(infctl: Run) -> None:
    assert infctl("get", "g", "-o", "name").stdout == "group/a\ngroup/new\n"
    assert infctl("get", "no", "--no-headers").stdout.startswith("n1 ")
    assert infctl("get", "groups", "new", "a", "-o", "name").stdout == "group/new\ngroup/a\n"


def test_unreadable_record_is_skipped_with_a_warning(infctl: Run, endpoint: str) -> None:
    import asyncio

    from infctl.adapters.etcd import EtcdStore
    from infctl.store.keys import Keys

    async def write() -> None:
        store = EtcdStore([endpoint])
        await store.put(Keys("odd").pool_spec("x"), b'{"name": 3}')
        await store.close()

    asyncio.run(write())
    process = infctl("get", "pools", INFCTL_CLUSTER="odd")
    assert process.returncode == 0
    assert "warning: skipped unreadable record /infctl/v1/odd/pools/x/spec" in process.stderr


def test_empty_result_is_reported_on_stderr(infctl: Run) -> None:
    process = infctl("get", "streams", INFCTL_CLUSTER="empty")
    assert (process.returncode, process.stdout) == (0, "")
    assert process.stderr == "no streams in cluster empty (INFCTL_ENDPOINTS)\n"
    assert json.loads(infctl("get", "streams", "-o", "json", INFCTL_CLUSTER="empty").stdout)["items"] == []
