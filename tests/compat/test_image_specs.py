"""A release that knows no images must not run such a group on the host."""

import subprocess
import sys

import pytest

from infctl.client.local.cluster import specs_of
from infctl.store.codec import encode
from tests.compat.release import releases_before
from tests.support.needs import need

DECODE = "import sys; from infctl.store import codec, records; codec.decode(records.GroupSpec, sys.stdin.buffer.read())"


@pytest.mark.parametrize("release", releases_before("0.3.0"), ids=lambda release: release.version)
def test_release_refuses_image_group(release, tmp_path):
    need("" if release.export(tmp_path) else "needs the git history")

    def decode_in_release(**keys):
        spec = {"pool": "p", "node": "n", "modelPath": "/m", "python": "/p", "maxRunning": 1, "maxQueued": 1, **keys}
        (group,) = specs_of([{"apiVersion": "infctl/v1", "kind": "Group", "metadata": {"name": "a"}, "spec": spec}])
        return subprocess.run([sys.executable, "-c", DECODE], input=encode(group), cwd=tmp_path, capture_output=True)

    assert decode_in_release().returncode == 0
    assert b"BadRecord" in decode_in_release(image="engine:1").stderr
