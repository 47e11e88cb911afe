"""SGLang's media flags as settings of the gateway."""

from pathlib import Path

import pytest

from infctl.client.serve.media import media_limits, media_sources
from infctl.domain.errors import UsageError


@pytest.mark.parametrize(
    ("line", "sources"),
    [
        ("", ["@public"]),
        ("--allow-private-media-hosts", ["*"]),
        ("--allow-private-media-hosts --no-allow-private-media-hosts", ["@public"]),
        ("--allowed-media-domains A.example. ::1 --allow-local-media-files", ["a.example", "[::1]"]),
        ("--allow-local-media-files", ["@public", "file:///"]),
        ("--allow-local-media-files --allowed-local-media-paths", ["@public"]),
        ("--allowed-local-media-paths a,b /c", ["@public", "file:///srv/a%2Cb", "file:///c"]),
        ("--allowed-local-media-paths /c --no-allow-local-media-files", ["@public"]),
    ],
)
def test_sources(line, sources):
    assert media_sources(line.split(), Path("/srv")) == sources


def test_limits():
    flags = ["--media-url-timeout=2.5", "--limit-mm-data-per-request", '{"image": 200, "video": 1}']
    assert media_limits(flags) == {"fetchSeconds": 2.5, "maxCount": 201}
    with pytest.raises(UsageError, match="--media-url-timeout"):
        media_limits(["--media-url-timeout=0"])
