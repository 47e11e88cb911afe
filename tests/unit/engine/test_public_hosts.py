"""With the plugin, the session in which SGLang 0.5 fetches media reaches no private address."""

import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
import requests

from infctl_engine import public_hosts

PUBLIC = "127.0.0.2"  # in these tests
_allowed_media_domains = frozenset()  # this module stands for SGLang's


def get_mm_http_session():
    session = requests.Session()
    session.trust_env = False
    return session


@pytest.fixture
def sites(monkeypatch):
    """Two servers, each with the paths that it was asked for. `/away` redirects to the private one."""
    monkeypatch.setattr(public_hosts, "is_public", lambda address: address == PUBLIC)

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            self.server.paths.append(self.path)
            self.send_response(302 if self.path == "/away" else 200)
            self.send_header("location", private.url)
            self.end_headers()

    with HTTPServer((PUBLIC, 0), Handler) as public, HTTPServer(("127.0.0.1", 0), Handler) as private:
        for server in (public, private):
            server.paths = []
            server.url = f"http://{server.server_address[0]}:{server.server_port}"
            threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield public, private
        public.shutdown()
        private.shutdown()


def test_private_addresses_are_refused_however_they_are_reached(sites):
    public, private = sites
    with public_hosts.restrict_session(get_mm_http_session) as session:
        assert session.get(public.url, timeout=30).ok
        by_name = f"localhost:{private.server_port}"
        for url in (private.url, f"http://{by_name}", f"https://{by_name}", f"{public.url}/away"):
            with pytest.raises(ValueError, match="private address"):
                session.get(url, timeout=30)
        with pytest.raises(ValueError, match="proxy"):
            session.get(private.url, proxies={"http": public.url}, timeout=30)
    assert (public.paths, private.paths) == (["/", "/away"], [])


def test_with_allowed_domains_sglangs_own_list_decides(sites, monkeypatch):
    _, private = sites
    monkeypatch.setitem(globals(), "_allowed_media_domains", frozenset({"127.0.0.1"}))
    with public_hosts.restrict_session(get_mm_http_session) as session:
        assert session.get(private.url, timeout=30).ok
