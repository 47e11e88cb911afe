"""Hooks for all tests: order them, start processes from the fork server, attach logs to a failure, free disk space."""

import functools
import os
import shutil
import ssl
import time

import certifi
import pytest

os.environ.pop("PYTHONUNBUFFERED", None)  # few users set it, and it hides partial writes
os.environ["INFCTL_ETCD_MIRROR"] = "off"  # no test may try to reach upstream
os.environ.setdefault("GOMAXPROCS", "1")  # etcd would wake a second thread for each request, which costs CPU

from tests.support.monitoring import log_tail
from tests.support.processes import preload

STARTED = pytest.StashKey[float]()
# Their variants on SGLang run no daemon or gateway, so only another SGLang or a changed test can make them fail.
ENGINE_ONLY = ("test_process_faults", "test_engine_abort", "test_engine_control", "test_engine_nodes")
preload.install()
# So that a failed assert in a module that tests share shows its values, as in a test file.
pytest.register_assert_rewrite("tests.cli", "tests.conformance", "tests.faults", "tests.parity", "tests.root")
pytest.register_assert_rewrite("tests.support.clients", "tests.support.clusters", "tests.unit")


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items):
    """Keep tests that share real engines or fixed ports on one worker."""
    items.sort(key=lambda item: "shared_rig" not in item.fixturenames)  # first: they leave a core to conformance tests
    items.sort(key=lambda item: "smollm_cluster" in item.fixturenames)  # last: the cluster uses CPU until the run ends
    for item in items:
        if item.get_closest_marker("sglang"):
            shared = [name for name in ("kind", "shared_rig", "smollm_cluster") if name in item.fixturenames]
            item.add_marker(pytest.mark.xdist_group(shared[0] if shared else item.path.stem))
            is_engine_only = item.path.stem in ENGINE_ONLY or "two_ranks" in item.fixturenames
            if item.path.parent.name == "conformance" and is_engine_only:
                item.add_marker(pytest.mark.long)
        elif item.get_closest_marker("root"):
            # These two take minutes and have their own networks. Some of the others share the default ports.
            is_apart = item.path.stem in ("test_cluster_life", "test_cluster_settings")
            item.add_marker(pytest.mark.xdist_group(item.path.stem if is_apart else "root"))


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    item.stash[STARTED] = time.time()
    preload.enabled = not any(map(item.get_closest_marker, ("cold_start", "root")))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = yield
    if report.failed:
        folder = item.config._tmp_path_factory.getbasetemp()  # fixtures are not available here
        if lines := log_tail.since(folder, item.stash.get(STARTED, 0.0)):
            report.sections.append(("process logs", "\n".join(lines)))
    return report


@pytest.fixture(scope="session", autouse=True)
def _parse_ca_bundles_once():
    """httpx parses the public CAs for every new client, so a test that polls would keep a core busy."""
    bundles = (certifi.where(), os.environ.get("SSL_CERT_FILE", ""))
    create_context = ssl.create_default_context
    cached_context = functools.cache(create_context)

    def get_context(*args, **options):
        factory = cached_context if options.get("cafile") in bundles else create_context
        return factory(*args, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ssl, "create_default_context", get_context)
        yield


def remove_etcd_wals(folder):
    """Each etcd preallocates 64 to 128 MB for its write-ahead log, and pytest retains the folders of three runs."""
    for wal in list(folder.glob("**/member/wal")):
        shutil.rmtree(wal, ignore_errors=True)


@pytest.fixture
def tmp_path(tmp_path):
    yield tmp_path
    remove_etcd_wals(tmp_path)


@pytest.fixture(scope="session", autouse=True)
def _remove_wals_of_shared_clusters(tmp_path_factory):
    yield
    remove_etcd_wals(tmp_path_factory.getbasetemp())
