"""Scrapes engines and merges their Prometheus series, each with the label `group`.

An engine that fails or is late is left out, and the others are served as usual.
"""

import asyncio
import re
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import chain

from aiohttp import web

from infctl.domain.errors import NotReady
from infctl_daemon.runtime.exposition import metrics_response
from infctl_daemon.runtime.metrics import Catalogue, Family

TIMEOUT = 3.0  # SGLang's benchmarks give a scrape 5 s, and Prometheus 10 s
ENGINE_METRICS = Catalogue("infctl_engine_")
UP = ENGINE_METRICS.gauge("metrics_up", "1 if the group's engine answered this scrape in time, else 0.", group=())
_OWN_PREFIXES = ("process_", "infctl_")  # an engine's series with these names would clash with ours
_SAMPLE = re.compile(r"([A-Za-z_:][\w:]*)(?:\{(.*)\})? ([-+.\w]+(?: -?\d+)?)")
_LABEL = re.compile(r'(\w+)="(?:[^"\\]|\\.)*"')


@dataclass(frozen=True, slots=True)
class Source:
    """`fetch` returns the status and the body of the launch's `/metrics`, or raises NotReady."""

    group: str
    launch: str
    fetch: Callable[[], Awaitable[tuple[int, bytes]]]


class MergedPage:
    """The text format allows each family once, with all its samples together."""

    def __init__(self) -> None:
        self._headers: dict[str, dict[str, str]] = {}  # by family, then HELP or TYPE
        self._samples: dict[str, list[str]] = {}

    def add(self, group: str, text: str) -> None:
        family = ""
        for line in text.split("\n"):
            if line.startswith(("# HELP ", "# TYPE ")):
                _, keyword, family, *_ = line.split(" ", 3)
                self._headers.setdefault(family, {}).setdefault(keyword, f"{line}\n")
            elif family and (sample := _SAMPLE.fullmatch(line)):
                name, labels, value = sample.groups("")
                self._samples.setdefault(family, []).append(f"{name}{{{_add_group(labels, group)}}} {value}\n")

    def encode(self) -> str:
        lines: list[str] = []
        for family, samples in self._samples.items():
            if not family.startswith(_OWN_PREFIXES):
                lines += self._headers[family].values()
                lines += samples
        return "".join(lines)


def _add_group(labels: str, group: str) -> str:
    """An engine's own label `group` becomes `exported_group`, as it would in Prometheus."""
    if not labels:
        return f'group="{group}"'
    if 'group="' in labels:
        labels = _LABEL.sub(lambda label: f"exported_{label[0]}" if label[1] == "group" else label[0], labels)
    return f'group="{group}",{labels}'


class EngineMetrics:
    """Concurrent scrapes share one round of requests, so an engine has at most one of ours open."""

    def __init__(self, list_sources: Callable[[], Sequence[Source]]) -> None:
        self._list_sources = list_sources
        self._without_metrics: set[str] = set()  # launches that lack --enable-metrics
        self._round: asyncio.Task[tuple[list[Family], str]] | None = None

    async def respond(self, request: web.Request, own_families: Iterable[Family] = ()) -> web.Response:
        if self._round is None or self._round.done():
            self._round = asyncio.create_task(self._scrape())
        families, text = await asyncio.shield(self._round)
        return await metrics_response(request, chain(own_families, families), text)

    async def _scrape(self) -> tuple[list[Family], str]:
        sources = self._list_sources()
        self._without_metrics &= {source.launch for source in sources}
        sources = [source for source in sources if source.launch not in self._without_metrics]
        answers = await asyncio.gather(*map(_fetch, sources))
        page = MergedPage()
        up: dict[tuple[str, ...], int] = {}
        for source, (status, body) in zip(sources, answers, strict=True):
            if status == 404:
                self._without_metrics.add(source.launch)
                continue
            up[source.group,] = int(status == 200)
            if status == 200:
                page.add(source.group, body.decode(errors="replace"))
                await asyncio.sleep(0)  # a token waits for one engine's page at most
        return ([(UP, up)] if up else []), page.encode()


async def _fetch(source: Source) -> tuple[int, bytes]:
    try:
        async with asyncio.timeout(TIMEOUT):
            return await source.fetch()
    except TimeoutError, NotReady:
        return 0, b""
