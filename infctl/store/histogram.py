"""Histograms of milliseconds that can be added up, with buckets of equal relative width.

A histogram is a list: the number of its first bucket, and then the counts from there on. It is short as JSON, and
adding two needs no loop in Python.
"""

import math
from operator import add

BUCKET_GROWTH = 1.1  # so a percentile is within 5 %

type Histogram = list[int]


def add_sample(histogram: Histogram, milliseconds: int) -> None:
    add_histogram(histogram, [round(math.log(max(1, milliseconds), BUCKET_GROWTH)), 1])


def add_histogram(total: Histogram, part: Histogram) -> None:
    if not (total and part):
        total += part
        return
    if part[0] < total[0]:
        total[:1] = [part[0], *[0] * (total[0] - part[0])]
    start = 1 + part[0] - total[0]
    end = start + len(part) - 1
    if end > len(total):
        total += [0] * (end - len(total))
    total[start:end] = map(add, total[start:end], part[1:], strict=True)


def percentile_ms(histogram: Histogram, percent: float) -> float | None:
    """Return None if there is no sample."""
    if not histogram:
        return None
    first_bucket, *counts = histogram
    samples_left = sum(counts) * percent / 100
    for bucket, count in enumerate(counts, first_bucket):
        samples_left -= count
        if samples_left <= 0:
            return BUCKET_GROWTH**bucket
    return None
