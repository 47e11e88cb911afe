"""Scrape and parse a process's Prometheus metrics."""

import aiohttp
from prometheus_client.openmetrics.parser import text_string_to_metric_families


class Samples(dict[tuple[str, ...], float]):
    """Values by the name of a sample and its labels; `families` are all that there are, also without a value."""

    families: frozenset[str]

    def since(self, before: Samples) -> Samples:
        """How much each one has grown, where it has."""
        return Samples(
            {key: value - before.get(key, 0.0) for key, value in self.items() if value != before.get(key, 0.0)}
        )


async def scrape(url: str) -> Samples:
    async with (
        aiohttp.ClientSession() as http,
        http.get(f"{url}/metrics", headers={"accept": "application/openmetrics-text"}) as answer,
    ):
        assert answer.status == 200 and answer.headers["content-type"].startswith("application/openmetrics-text")
        families = list(text_string_to_metric_families(await answer.text()))
    samples = Samples(
        {(sample.name, *sample.labels.values()): sample.value for family in families for sample in family.samples}
    )
    samples.families = frozenset(family.name for family in families)
    return samples
