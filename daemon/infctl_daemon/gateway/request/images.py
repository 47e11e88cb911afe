"""Loads a chat's media: fetches those with a URL, and decodes each image to prove that a worker can.

Errors name an item by its number, never by its URL or bytes, which may be secret.
"""

import asyncio
import base64
import hashlib
import io
import socket
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

import aiohttp
from yarl import URL

from infctl.config.host_pattern import PUBLIC_HOSTS
from infctl_daemon.gateway.errors import ClientError, invalid
from infctl_daemon.gateway.request.media import MAX_URL, MEDIA_FIELDS, find_allowed_file, host_allowed
from infctl_engine.public_hosts import is_public

# Not all that Pillow knows: for some, such as EPS, it starts another program.
FORMATS = ("PNG", "JPEG", "WEBP", "GIF", "BMP", "TIFF", "AVIF", "JPEG2000", "PPM")
MAX_REDIRECTS = 3  # enough for a short link, a change to https and a CDN
DECODER_THREADS = 2  # threads; each holds one image's pixels
MAX_REMEMBERED_IMAGES = 4096  # images that were decoded: each turn of a conversation repeats the earlier ones
_HEIF_BRANDS = (b"ftypheic", b"ftypheix", b"ftypmif1")
_REDIRECTS = (301, 302, 303, 307, 308)

Source = tuple[str, str]  # a kind of media, and the client's URL, path or data


@dataclass(frozen=True, slots=True)
class ImageLimits:
    """`max_pixels` and `max_file_bytes` are for one item, and the others are for all media of a request."""

    max_count: int
    max_bytes: int
    max_pixels: int
    max_total_pixels: int
    fetch_seconds: float
    max_file_bytes: int | None


@dataclass(frozen=True, slots=True)
class Media:
    """`url` is a data URL, `size` the width and height of a decoded image, and `key` a hash of the bytes."""

    kind: str
    url: str
    size: tuple[int, int] | None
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


def invalid_media(name: str, reason: str, code: str = "invalid_image") -> ClientError:
    return invalid(f"{name} {reason}", "messages", code=code)


class _PrivateAddress(Exception):
    """A host that is not listed has an address that is not public."""


def open_public_socket(target: aiohttp.AddrInfoType) -> socket.socket:
    """Check the address at each connection, because a name can resolve to another one every time."""
    family, kind, protocol, _, address = target
    if not is_public(address[0]):
        raise _PrivateAddress
    return socket.socket(family, kind, protocol)


class ImageLoader:
    """`hosts` are the entries of `mediaUrlHosts`. `public_http` must use `open_public_socket`.

    The sessions must store no cookies, because clients share them.
    """

    def __init__(
        self, limits: ImageLimits, hosts: Sequence[str], http: aiohttp.ClientSession, public_http: aiohttp.ClientSession
    ) -> None:
        self.limits = limits
        self._hosts = hosts
        self._http = http
        self._public_http = public_http
        self._decoders = asyncio.Semaphore(DECODER_THREADS)
        self._decoded: set[int] = set()

    async def load(self, sources: list[Source]) -> list[Media]:
        """Raises ClientError."""
        limits = self.limits
        _Budget(limits.max_count, f"more than {limits.max_count} media parts (images.maxCount)").spend(len(sources))
        byte_budget = _Budget(limits.max_bytes, f"more than {limits.max_bytes} bytes of media (images.maxBytes)")
        pixel_budget = _Budget(
            limits.max_total_pixels, f"more than {limits.max_total_pixels} pixels (images.maxTotalPixels)"
        )
        names = [f"{kind} {number}" for number, (kind, _) in enumerate(sources, 1)]
        first_names = {source: names[sources.index((kind, source))] for kind, source in sources if is_remote(source)}
        try:
            async with asyncio.TaskGroup() as group:
                fetched = {
                    url: group.create_task(self._fetch(url, name, byte_budget)) for url, name in first_names.items()
                }
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None

        def read(kind: str, source: str, name: str) -> Media:
            if source in fetched:
                data = fetched[source].result()
            elif path := find_allowed_file(source, self._hosts):
                data = self._read_file(path, name)
            else:
                data = _decode_base64(source, name)
            byte_budget.spend(0 if first_names.get(source) == name else len(data))
            key = int.from_bytes(hashlib.sha256(data).digest()[:8], signed=True)
            media_type = MEDIA_FIELDS[f"{kind}_data"]
            size = None
            if kind == "image":
                media_type, size = self._decode(data, key, name, pixel_budget)
            return Media(kind, f"data:{media_type};base64,{base64.b64encode(data).decode()}", size, key)

        items = []
        for source, name in zip(sources, names, strict=True):
            async with self._decoders:
                items.append(await asyncio.to_thread(read, *source, name))
        return items

    def _make_file_budget(self) -> _Budget:
        limit = self.limits.max_file_bytes or self.limits.max_bytes
        key = "maxFileBytes" if self.limits.max_file_bytes else "maxBytes"
        return _Budget(limit, f"a file of more than {limit} bytes (images.{key})")

    def _read_file(self, path: Path, name: str) -> bytes:
        budget = self._make_file_budget()
        try:
            if not path.is_file():  # a pipe would block
                raise invalid_media(name, "is not a file")
            with path.open("rb") as file:
                data = file.read(budget.remaining + 1)
        except OSError as error:
            raise invalid_media(name, f"could not be read: {error.strerror}") from None
        budget.spend(len(data))
        return data

    async def _fetch(self, url: str, name: str, byte_budget: _Budget) -> bytes:
        reason = f"more than {MAX_REDIRECTS} redirects"
        try:
            async with asyncio.timeout(self.limits.fetch_seconds):
                for hop in range(MAX_REDIRECTS + 1):
                    if len(url) > MAX_URL:
                        raise invalid_media(name, f"has a URL of more than {MAX_URL} characters", "field_too_large")
                    is_listed = host_allowed(url, self._hosts)
                    if not (is_remote(url) and (is_listed or PUBLIC_HOSTS in self._hosts)):
                        problem = f"{'redirects to' if hop else 'is on'} a host outside this gateway's mediaUrlHosts"
                        raise invalid_media(name, f"{problem}; send its data instead", "media_not_allowed")
                    target = URL(url, encoded=url.isascii() and " " not in url)  # requoting would break a signature
                    http = self._http if is_listed else self._public_http
                    async with http.get(target, allow_redirects=False) as response:
                        if response.status == 200:
                            return await _read_body(response, byte_budget, self._make_file_budget())
                        if response.status not in _REDIRECTS or "location" not in response.headers:
                            reason = f"status {response.status}"
                            break
                        url = str(target.join(URL(response.headers["location"], encoded=True)))
        except _PrivateAddress:
            problem = "is at a private address; list its host in --allowed-media-domains or mediaUrlHosts"
            raise invalid_media(name, problem, "media_not_allowed") from None
        except TimeoutError:
            reason = f"no complete response within {self.limits.fetch_seconds:g} s (images.fetchSeconds)"
        except (aiohttp.ClientError, OSError, ValueError) as error:
            reason = type(error).__name__
        raise invalid_media(name, f"could not be fetched: {reason}", "image_fetch_failed")

    def _decode(self, data: bytes, key: int, name: str, pixel_budget: _Budget) -> tuple[str, tuple[int, int] | None]:
        """Check the dimensions in the header, decode, and return the type and size. Blocking. Raises ClientError."""
        import PIL.Image  # late: most gateways never see an image

        PIL.Image.MAX_IMAGE_PIXELS = None  # the limits here replace Pillow's
        PIL.Image.init()
        formats = [form for form in FORMATS if form in PIL.Image.OPEN]
        limit = self.limits.max_pixels
        try:
            with PIL.Image.open(io.BytesIO(data), formats=formats) as image:
                width, height = image.size
                if width * height > limit:
                    reason = f"has {width} x {height} pixels; the limit is {limit} (images.maxPixels)"
                    raise invalid_media(name, reason, "field_too_large")
                pixel_budget.spend(width * height)
                if key not in self._decoded:
                    image.draft(None, (1, 1))  # a JPEG is read in full, into a 64th of the memory
                    image.load()
                media_type = str(image.get_format_mimetype())
        except ClientError:
            raise
        except Exception:  # Pillow's decoders raise many types
            if data[4:12] in _HEIF_BRANDS:  # only the engine may have a decoder
                return "image/heif", None
            raise invalid_media(name, f"is damaged, or is not one of {', '.join(formats)}") from None
        if len(self._decoded) >= MAX_REMEMBERED_IMAGES:
            self._decoded.clear()
        self._decoded.add(key)
        return media_type, (width, height)


@dataclass(slots=True)
class RequestImages:
    """The media of one request by their sources. It may be rendered several times, but fetches each URL once."""

    loader: ImageLoader
    loaded: dict[Source, Media] = field(default_factory=dict)

    async def load(self, sources: list[Source]) -> list[Media]:
        """Raises ClientError."""
        loaded = self.loaded
        if not loaded.keys() >= set(sources):
            inlined = [(source[0], loaded[source].url) if source in loaded else source for source in sources]
            loaded.update(zip(sources, await self.loader.load(inlined), strict=True))
        return [loaded[source] for source in sources]


async def _read_body(response: aiohttp.ClientResponse, *budgets: _Budget) -> bytes:
    chunks = []
    async for chunk in response.content.iter_any():
        for budget in budgets:
            budget.spend(len(chunk))
        chunks.append(chunk)
    return b"".join(chunks)


def _decode_base64(source: str, name: str) -> bytes:
    """Return the bytes of a data URL or of bare base64, which may have line breaks. Raises ClientError."""
    text = "".join((source.partition(",")[2] if source[:5].lower() == "data:" else source).split())
    try:
        return base64.b64decode(text + "=" * (-len(text) % 4), b"-_", validate=True)
    except ValueError:
        raise invalid_media(name, "must be a base64 data: URL, an http(s) URL or an allowed file") from None
