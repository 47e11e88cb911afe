"""Check that the manual's links and paths resolve, and that its index and configuration reference are complete."""

import re
from pathlib import Path

import pytest
from pydantic import BaseModel

from infctl.config.daemons.gateway import GatewayConfig
from infctl.config.daemons.node import NodeConfig

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
PAGES = sorted([*ROOT.glob("*.md"), *DOCS.rglob("*.md")])


def prose(page):
    return re.sub(r"^ *```.*?^ *```", "", page.read_text(), flags=re.DOTALL | re.MULTILINE)


def anchors(page):
    """Return the anchors that GitHub generates for the page's headings."""
    headings = re.findall(r"^#+ (.*)", prose(page), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def links(page):
    """Yield the file and anchor of each relative link."""
    for target in re.findall(r"\]\((?!https?:)([^)]+)\)", re.sub(r"`[^`]*`", "", prose(page))):
        path, _, anchor = target.partition("#")
        yield (page.parent / path).resolve() if path else page, anchor


def test_links_resolve():
    broken = [
        f"{page.relative_to(ROOT)}: {file.name}#{anchor}"
        for page in PAGES
        for file, anchor in links(page)
        if not file.exists() or (anchor and anchor not in anchors(file))
    ]
    assert broken == []


def test_every_page_is_in_an_index():
    listed = {file for index in DOCS.rglob("README.md") for file, _ in links(index)}
    assert set(DOCS.rglob("*.md")) - listed == {DOCS / "README.md"}


def test_paths_named_in_pages_exist():
    """Pages may omit a leading `daemon/infctl_daemon/` or `tests/`."""
    path = re.compile(r"`((?:infctl|daemon|configs|docs|tests|bench|\.ci)/[\w./-]*|[\w/]+/\w+\.py)`")
    bases = (ROOT, ROOT / "daemon" / "infctl_daemon", ROOT / "tests")
    paths = {name for page in PAGES for name in path.findall(prose(page))} - {"infctl/v1"}
    assert paths
    assert sorted(name for name in paths if not any((base / name).exists() for base in bases)) == []


def test_pages_named_in_source_exist():
    files = [
        file
        for top in ("infctl", "daemon", "configs")
        for file in (ROOT / top).rglob("*")
        if file.suffix in (".py", ".yaml", ".service")
    ]
    paths = {name for file in files for name in re.findall(r"\bdocs/[\w/-]+\.md", file.read_text())}
    assert paths
    assert sorted(name for name in paths if not (ROOT / name).exists()) == []


@pytest.mark.parametrize("config", [NodeConfig, GatewayConfig])
def test_configuration_page_names_every_key(config):
    """A section with its own heading must list its keys too; the others link to another page."""
    page = DOCS / "reference" / "configuration.md"
    keys = set()
    for field in config.model_fields.values():
        keys.add(field.alias)
        if field.alias in anchors(page):
            assert issubclass(field.annotation, BaseModel)
            keys.remove(field.alias)
            keys |= {inner.alias for inner in field.annotation.model_fields.values()}
    assert keys - set(re.findall(r"`(\w+)`", page.read_text())) == set()
