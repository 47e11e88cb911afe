"""Loads a chat's images: fetches those with a URL, and decodes each to prove that a worker can.

Errors name an image by its number, never by its URL or bytes, which may be secret.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import io
from collections.abc import Sequence
from dataclasses import dataclass, field

import aiohttp
from yarl import URL

from infctl_daemon.gateway.errors import ClientError, invalid
from infctl_daemon.gateway.request.media import MAX_URL, host_allowed

FORMATS = ("PNG", "JPEG", "WEBP", "GIF")
MAX_REDIRECTS = 3
DECODER_THREADS = 2  # threads; each holds one image's pixels
MAX_REMEMBERED_IMAGES = 4096  # images that were decoded: each turn of a conversation repeats the earlier ones
_REDIRECTS = (301, 302, 303, 307, 308)


@dataclass(frozen=True, slots=True)
class ImageLimits:
    """`max_pixels` is for one image, and the others are for all images of a request."""

    max_count: int
    max_bytes: int
    max_pixels: int
    max_total_pixels: int
    fetch_seconds: float


@dataclass(frozen=True, slots=True)
class Image:
    """A valid image. `url` is a data URL, `size` its width and height, and `key` a hash of its bytes."""

    url: str
    size: tuple[int, int]
    key: int


@dataclass(slots=True)
class _Budget:
    """What is left of one of a request's limits."""

    remaining: int
    excess: str

    def spend(self, amount: int) -> None:
        self.remaining -= amount
        if self.remaining < 0:
            raise invalid(f"the request has {self.excess}", "messages", code="field_too_large")


def is_remote(source: str) -> bool:
    return source[:8].lower().startswith(("http://", "https://"))


def invalid_image(number: int, reason: str, code: str = "invalid_image") -> ClientError:
    return invalid(f"image {number} {reason}", "messages", code=code)


class ImageLoader:
    """`hosts` are those that may be fetched from. `http` must store no cookies, because clients share it."""

    def __init__(self, limits: ImageLimits, hosts: Sequence[str], http: aiohttp.ClientSession) -> None:
        self._limits = limits
        self._hosts = hosts
        self._http = http
        self._decoders = asyncio.Semaphore(DECODER_THREADS)
        self._decoded: set[int] = set()

    async def load(self, sources: list[str]) -> list[Image]:
        """Raises ClientError."""
        limits = self._limits
        _Budget(limits.max_count, f"more than {limits.max_count} images (images.maxCount)").spend(len(sources))
        byte_budget = _Budget(limits.max_bytes, f"more than {limits.max_bytes} bytes of images (images.maxBytes)")
        pixel_budget = _Budget(
            limits.max_total_pixels, f"more than {limits.max_total_pixels} pixels (images.maxTotalPixels)"
        )
        urls = {source: sources.index(source) + 1 for source in sources if is_remote(source)}
        try:
            async with asyncio.TaskGroup() as group:
                fetched = {
                    url: group.create_task(self._fetch(url, number, byte_budget)) for url, number in urls.items()
                }
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None

        def read(source: str, number: int) -> Image:
            data = fetched[source].result() if source in urls else _decode_base64(source, number)
            byte_budget.spend(0 if urls.get(source) == number else len(data))
            return self._decode(data, number, pixel_budget)

        images = []
        for number, source in enumerate(sources, 1):
            async with self._decoders:
                images.append(await asyncio.to_thread(read, source, number))
        return images

    async def _fetch(self, url: str, number: int, byte_budget: _Budget) -> bytes:
        reason = f"more than {MAX_REDIRECTS} redirects"
        try:
            async with asyncio.timeout(self._limits.fetch_seconds):
                for hop in range(MAX_REDIRECTS + 1):
                    if len(url) > MAX_URL:
                        raise invalid_image(number, f"has a URL of more than {MAX_URL} characters", "field_too_large")
                    if not (is_remote(url) and host_allowed(url, self._hosts)):
                        problem = f"{'redirects to' if hop else 'is on'} a host outside this gateway's mediaUrlHosts"
                        raise invalid_image(number, f"{problem}; send its data instead", "media_not_allowed")
                    target = URL(url, encoded=url.isascii() and " " not in url)  # requoting would break a signature
                    async with self._http.get(target, allow_redirects=False) as response:
                        if response.status == 200:
                            return await _read_body(response, byte_budget)
                        if response.status not in _REDIRECTS or "location" not in response.headers:
                            reason = f"status {response.status}"
                            break
                        url = str(target.join(URL(response.headers["location"], encoded=True)))
        except TimeoutError:
            reason = f"no complete response within {self._limits.fetch_seconds:g} s (images.fetchSeconds)"
        except (aiohttp.ClientError, OSError, ValueError) as error:
            reason = type(error).__name__
        raise invalid_image(number, f"could not be fetched: {reason}", "image_fetch_failed")

    def _decode(self, data: bytes, number: int, pixel_budget: _Budget) -> Image:
        """Check the dimensions in the header, then decode. Blocking. Raises ClientError."""
        import PIL.Image  # late: most gateways never see an image

        PIL.Image.MAX_IMAGE_PIXELS = None  # the limits here replace Pillow's
        key = int.from_bytes(hashlib.sha256(data).digest()[:8], signed=True)
        limit = self._limits.max_pixels
        try:
            with PIL.Image.open(io.BytesIO(data), formats=FORMATS) as image:
                width, height = image.size
                if width * height > limit:
                    reason = f"has {width} x {height} pixels; the limit is {limit} (images.maxPixels)"
                    raise invalid_image(number, reason, "field_too_large")
                pixel_budget.spend(width * height)
                if key not in self._decoded:
                    image.load()
                head = f"data:{image.get_format_mimetype()};base64,"
        except ClientError:
            raise
        except Exception:  # Pillow's decoders raise many types
            raise invalid_image(number, "is damaged, or is not a PNG, JPEG, WebP or GIF image") from None
        if len(self._decoded) >= MAX_REMEMBERED_IMAGES:
            self._decoded.clear()
        self._decoded.add(key)
        return Image(head + base64.b64encode(data).decode(), (width, height), key)


@dataclass(slots=True)
class RequestImages:
    """The images of one request by their sources. It may be rendered several times, but fetches each URL once."""

    loader: ImageLoader
    loaded: dict[str, Image] = field(default_factory=dict)

    async def load(self, sources: list[str]) -> list[Image]:
        """Raises ClientError."""
        loaded = self.loaded
        if not loaded.keys() >= set(sources):
            images = await self.loader.load([loaded[source].url if source in loaded else source for source in sources])
            loaded.update(zip(sources, images, strict=True))
        return [loaded[source] for source in sources]


async def _read_body(response: aiohttp.ClientResponse, byte_budget: _Budget) -> bytes:
    chunks = []
    async for chunk in response.content.iter_any():
        byte_budget.spend(len(chunk))
        chunks.append(chunk)
    return b"".join(chunks)


def _decode_base64(source: str, number: int) -> bytes:
    """Return the bytes of a data URL or of bare base64, which may have line breaks. Raises ClientError."""
    text = "".join((source.partition(",")[2] if source[:5].lower() == "data:" else source).split())
    try:
        return base64.b64decode(text + "=" * (-len(text) % 4), b"-_", validate=True)
    except ValueError:
        raise invalid_image(number, "must be a base64 data: URL or an http(s) URL; files are not read") from None
