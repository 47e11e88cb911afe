"""Media for requests."""

import base64
import io
import math
import random
import wave
from array import array

import PIL.Image


def picture(seed=0, size=(112, 84), form="PNG"):
    """Return the file of an image of noise."""
    file = io.BytesIO()
    PIL.Image.frombytes("RGB", size, random.Random(seed).randbytes(3 * size[0] * size[1])).save(file, form)
    return file.getvalue()


def data_url(data):
    return f"data:image/png;base64,{base64.b64encode(data).decode()}"


def image(source):
    """Return a chat's part for a file or a URL."""
    return {"type": "image_url", "image_url": {"url": data_url(source) if isinstance(source, bytes) else source}}


def video(seed, **options):
    """Return a chat's part for four frames of noise, in the format of `media_decoders`."""
    first, *rest = (PIL.Image.open(io.BytesIO(picture(seed + number))) for number in range(4))
    file = io.BytesIO()
    first.save(file, "PNG", save_all=True, append_images=rest)
    return {"type": "video_url", "video_url": {"url": data_url(file.getvalue()), **options}}


def audio(hertz):
    """Return a chat's part for one second of a tone."""
    file = io.BytesIO()
    with wave.open(file, "wb") as sound:
        sound.setparams((1, 2, 16_000, 0, "NONE", ""))
        sound.writeframes(array("h", (int(9000 * math.sin(math.tau * hertz * n / 16_000)) for n in range(16_000))))
    return {"type": "input_audio", "input_audio": {"data": base64.b64encode(file.getvalue()).decode(), "format": "wav"}}


def text(words):
    return {"type": "text", "text": words}


def user(*parts):
    return {"role": "user", "content": list(parts)}


def tool_turn(*parts):
    """Return a conversation that ends with these parts as a tool's result."""
    call = {"id": "c1", "type": "function", "function": {"name": "look", "arguments": "{}"}}
    called = {"role": "assistant", "content": "", "tool_calls": [call]}
    return [user(text("Look.")), called, {"role": "tool", "tool_call_id": "c1", "content": list(parts)}]
