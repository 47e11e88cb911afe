"""Stands in for the decoders that the tests' SGLang lacks: a video is an animated image, and audio has 16 kHz.

No small model's processor reads `mm_processor_kwargs`, so `{"reverse": true}` there reverses the images.
"""

import sys
from importlib.machinery import ModuleSpec
from importlib.util import module_from_spec
from types import SimpleNamespace


class _VideoReader(list):
    def __init__(self, path, ctx):
        import numpy
        from PIL import Image, ImageSequence

        super().__init__(numpy.array(frame.convert("RGB")) for frame in ImageSequence.Iterator(Image.open(path)))

    def get_avg_fps(self):
        return 2.0

    def get_batch(self, indices):
        import numpy

        return SimpleNamespace(asnumpy=lambda: numpy.stack([self[index] for index in indices]))


def after_start(result, manager, *args, **kwargs):
    """Add the modules only now, when transformers has found that they are not installed."""
    for name, content in {"decord": {"VideoReader": _VideoReader, "cpu": int}, "torchaudio": {}}.items():
        module = sys.modules[name] = module_from_spec(ModuleSpec(name, None))
        vars(module).update(content)
    process = manager.mm_processor.process_mm_data_async

    def process_in_order(*, image_data, request_obj, **more):
        if getattr(request_obj, "mm_processor_kwargs", None) == {"reverse": True}:
            image_data = image_data[::-1]
        return process(image_data=image_data, request_obj=request_obj, **more)

    manager.mm_processor.process_mm_data_async = process_in_order
