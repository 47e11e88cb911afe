"""Programs written against a release keep working: its interface may grow, but never shrinks or changes."""

import importlib.util
import tomllib

import pytest

from tests.compat.interface import SECTIONS, breaks
from tests.compat.release import TODAY, describe
from tests.support.inputs.recorded_steps import RENAMED

# Only a new pool without `canary.answer` gets another prompt.
CANARY_DEFAULT = ("configuration", "Pool.spec.canary.prompt", 'default "The quick brown fox jumps over"')
# These limits rose, so every request that was accepted still is.
IMAGE_DEFAULTS = [
    ("configuration", "GatewayConfig.images.maxBytes", "default 33554432"),
    ("configuration", "GatewayConfig.images.maxPixels", "default 50000000"),
]
# It is still false, unless the group has --stream-response-default-include-usage.
USAGE_DEFAULTS = [
    ("request_bodies", f"/v1/{route}.stream_options.include_usage", "default false")
    for route in ("chat/completions", "completions")
]
RESPONSES_USAGE_DEFAULT = ("request_bodies", "/v1/responses.stream_options.include_usage", "default false")
# The known differences from each release, which the changelog lists, as (section, subject, fact).
WITHDRAWN = {
    "0.1.0": [
        # The default became "8 MiB, or more for long contexts", so every body that was accepted still is.
        ("configuration", "GatewayConfig.maxBodyBytes", "default 8388608"),
        # By default, a response that makes progress is no longer cut. Explicit values work as before.
        ("configuration", "GatewayConfig.limits.requestDeadlineSeconds", "default 600.0"),
        ("configuration", "NodeConfig.limits.requestDeadlineSeconds", "default 600.0"),
        ("sdk", "Settings.__init__", "deadline=600.0"),
        # Input of the rule that ADR 12 replaced. Recordings that have it open, and it is ignored.
        ("recorded_types", "Polled", "field busy"),
        CANARY_DEFAULT,
        *USAGE_DEFAULTS,
    ],
    "0.2.0": [CANARY_DEFAULT, *IMAGE_DEFAULTS, *USAGE_DEFAULTS, RESPONSES_USAGE_DEFAULT],
    "0.3.0": [*IMAGE_DEFAULTS, *USAGE_DEFAULTS, RESPONSES_USAGE_DEFAULT],
}
# Stored fields that nothing reads. Records that have them open.
UNREAD_FIELDS = ("StreamRecord.ends", "StreamRecord.said", "GatewayRecord.reserved_groups", "GatewayRecord.trials")

SCRIPTS = {
    "infctl": "infctl.cli.entry",
    "infctl-noded": "infctl_daemon.node.main",
    "infctl-gateway": "infctl_daemon.gateway.main",
}
# A process of the release that is still running after an upgrade in place starts these.
MODULES = (
    "infctl_daemon.engine.sim.__main__",
    "infctl_daemon.engine.sim.model",
    "infctl_daemon.gateway.workers.worker",
    "infctl_daemon.gpu.nvml_child",
    "infctl_daemon.gpu.doctor",
    "infctl_engine.kv_sweep",
    "infctl.client.local.relay",
    "infctl.client.drill.keeper",
    "infctl.client.drill.crowd",
    "infctl.client.demo.witness",
)
FILES = (
    "proc/enter.py",
    "gpu/checks/allreduce.py",
    "gpu/checks/gemm.py",
    "engine/tokenizer_child.py",
    "node/launch/hub_child.py",
)


@pytest.fixture(scope="module")
def current(tmp_path_factory):
    return describe(TODAY, tmp_path_factory.mktemp("home"))


@pytest.fixture(scope="module")
def released(release):
    interface = release.fixture("interface.json")
    for old, new in RENAMED.items():
        interface["recorded_types"][new] = interface["recorded_types"].pop(old)
    del interface["metrics"]["infctl_gateway_head_starts"]  # withdrawn
    for section, subject, fact in WITHDRAWN.get(release.version, ()):
        interface[section][subject].remove(fact)
    # Its default is still `running`, except with the new --since.
    for command in ("cancel", "migrate", "streams ls"):
        interface["commands"][f"infctl {command} --state"].remove("default running")
    for subject in list(interface["stored_records"]):
        if subject.partition("[")[0].removesuffix(".*") in UNREAD_FIELDS:
            del interface["stored_records"][subject]
    return interface


@pytest.mark.parametrize("section", [section.__name__ for section in SECTIONS])
def test_the_released_interface_is_intact(section, released, current):
    assert released[section]
    assert breaks(released[section], current[section]) == []


def test_programs_can_still_be_started_by_name():
    scripts = tomllib.loads((TODAY / "pyproject.toml").read_text())["project"]["scripts"]
    assert scripts.items() >= {name: f"{module}:main" for name, module in SCRIPTS.items()}.items()
    files = [TODAY / "daemon" / "infctl_daemon" / name for name in FILES]
    files += [TODAY / importlib.util.find_spec(module).origin for module in (*SCRIPTS.values(), *MODULES)]
    assert [f for f in files if f.name != "__main__.py" and '__name__ == "__main__"' not in f.read_text()] == []


@pytest.mark.parametrize(
    ("current", "compatible"),
    [
        ({"get": ["requires kind"], "get -o": ["choice json", "choice yaml"], "put": ["requires file"]}, True),
        ({"get": [], "get -o": ["choice json"]}, True),
        ({"get": ["requires kind"]}, False),
        ({"get": ["requires kind"], "get -o": ["choice yaml"]}, False),
        ({"get": ["requires kind", "requires name"], "get -o": ["choice json"]}, False),
    ],
    ids=["added", "made optional", "removed", "changed", "made mandatory"],
)
def test_only_additions_count_as_compatible(current, compatible):
    assert (breaks({"get": ["requires kind"], "get -o": ["choice json"]}, current) == []) is compatible


def test_a_minimum_may_fall_but_not_rise():
    low, high = ({"size": [f"requires minimum {minimum}"]} for minimum in (0, 1))
    assert not breaks(high, low)
    assert breaks(low, high) == ["size: now requires minimum 1"]
