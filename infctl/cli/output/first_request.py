"""Prints where a model is served, and a request to try."""

import json
import shlex
from pathlib import Path

from infctl.cli import io
from infctl.config.host_address import dialable
from infctl.domain.engine.embedding import TASK_PATHS, make_probe


def print_first_request(model: str, url: str, task: str, *, needs_key: bool, ca: Path | None = None) -> None:
    url = dialable(url)
    body = {"model": model, "messages": [{"role": "user", "content": "Hello"}], "max_tokens": 64}
    if task:
        body = {"model": model, **make_probe(task, "Hello")}
    path = TASK_PATHS.get(task, "/v1/chat/completions")
    flags = ' -H "authorization: Bearer $INFCTL_API_KEY"' if needs_key else ""
    if ca and url.startswith("https:"):
        flags += f" --cacert {shlex.quote(str(ca))}"
    io.out(f"serving {io.printable(model)} at {url}")
    io.out(f"  curl {url}{path} -H 'content-type: application/json'{flags} -d {shlex.quote(json.dumps(body))}")
    io.flush()
    if needs_key:
        io.err("set INFCTL_API_KEY to your key for this line and for infctl chat")
