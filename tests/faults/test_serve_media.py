"""`infctl serve` follows SGLang's media flags. URLs name only a server that the test starts."""

import threading
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

import httpx
import pytest

from infctl_daemon.engine.sim.model import write_model
from tests.support.clusters.serve import Home, serving
from tests.support.inputs.images import image, picture, text, user

pytestmark = [pytest.mark.faults, pytest.mark.timeout(400)]

CAT = picture(1)
PHOTOS = [picture(seed, (1400, 910)) for seed in (2, 3)]  # 3.8 MB each


@pytest.fixture
def site(tmp_path):
    """The URL of the folder `photos`."""
    folder = tmp_path / "photos"
    folder.mkdir()
    (folder / "cat.png").write_bytes(CAT)
    (folder / "large.png").write_bytes(PHOTOS[0])
    (tmp_path / "private.png").write_bytes(CAT)
    (folder / "link.png").symlink_to(tmp_path / "private.png")
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=folder)) as server:
        threading.Thread(target=server.serve_forever).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def test_allowed_urls_files_and_ordinary_photos_are_served(tmp_path, site):
    def ask(*parts):
        body = {"model": "any", "messages": [user(*parts)], "max_tokens": 8, "temperature": 0}
        reply = httpx.post(f"{home.url}/v1/chat/completions", json=body, timeout=120, trust_env=False).json()
        return reply["error"]["code"] if "error" in reply else reply["choices"][0]["message"]

    home = Home(tmp_path)
    write_model(tmp_path / "model", context=4096, vision=True)
    flags = "--allowed-media-domains 127.0.0.1 --allowed-local-media-paths photos --media-url-max-file-size-mb 1"
    with serving(home, str(tmp_path / "model"), *flags.split(), "--engine", "sim"):
        cat = ask(image(CAT))
        assert cat["content"]
        for folder in (site, f"{tmp_path}/photos", f"file://{tmp_path}/photos"):
            assert ask(image(f"{folder}/cat.png")) == cat
            assert ask(image(f"{folder}/large.png")) == "field_too_large"
        assert ask(image(site.replace("127.0.0.1", "localhost") + "/cat.png")) == "media_not_allowed"
        for path in ("private.png", "photos/../private.png", "photos/link.png"):
            assert ask(image(f"{tmp_path}/{path}")) == "invalid_image"
        assert ask(*map(image, PHOTOS))["content"]
        assert ask(image(CAT), text("x" * 9_000_000)) == "body_too_large"
