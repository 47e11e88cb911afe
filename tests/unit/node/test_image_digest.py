"""Nodes that resolve a moving tag at the same time run the same image."""

import json
from unittest.mock import Mock

from infctl.store.keys import Keys
from infctl.store.records.cluster import GroupSpec
from infctl.store.records.images import ImageSpec
from infctl_daemon.node.images import Images, ImageSettings
from tests.support.store.racing_store import RacingStore

TAG = "localhost/engine:latest"
SPEC = GroupSpec(name="a", pool="p", node="n1", model_path="/m", max_running=1, max_queued=1, image=ImageSpec(name=TAG))


def make_images(store, folder, tagged_id):
    """Return the images of a node that has every id, and on which the tag means `tagged_id`."""

    async def inspect(argv):
        return json.dumps([{"Id": tagged_id if argv[-1] == TAG else argv[-1]}])

    images = Images(ImageSettings(), folder, Mock(), store, Keys(), Mock())
    images.runtime = Mock(call=inspect)
    return images


async def test_first_stored_digest_wins(tmp_path):
    store = RacingStore()
    first = make_images(store, tmp_path, "old")
    second = make_images(store, tmp_path, "new")
    store.before_next_write = lambda: first.fetch(SPEC)
    assert (await second.fetch(SPEC)).id == "old"
    assert (await first.get(SPEC)).id == "old"
