"""The Gaussian noise of :mod:`hansa._noise` on an accelerator, so that a gradient need not leave it.

The result equals NumPy's bit for bit. Only the keystream comes from the host, whose AES instructions are faster than a
cipher made of PyTorch's operators.
"""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from typing import Final

import torch

from hansa._noise import BASE, DIGITS, STEPS_PER_STDDEV, SecretStream, get_digit_table

MAX_WORDS: Final = 2**26
"""The words that a caller should read at a time, which bounds the memory of their intermediate results."""
_THREAD_WORDS: Final = 2**19
_MAX_THREADS: Final = 8
"""Further threads would gain nothing, because the bus to the device is then the limit."""


def read_words(stream: SecretStream, first: int, count: int, device: torch.device) -> torch.Tensor:
    """Return ``count`` 32-bit words of a stream, from the one at ``first`` on, as int32 on ``device``."""
    is_pinned = device.type == "cuda"  # a copy from pinned memory is faster, and the host need not wait for it
    words = torch.empty(count, dtype=torch.int32, device="cpu", pin_memory=is_pinned)
    buffer = words.numpy()

    def fill(start: int) -> None:
        stream.fill((first + start) * buffer.itemsize, buffer[start : start + _THREAD_WORDS])

    if count <= _THREAD_WORDS:
        fill(0)
    else:
        list(_get_threads(os.getpid()).map(fill, range(0, count, _THREAD_WORDS)))

    return words.to(device, non_blocking=is_pinned)


def draw_steps(stream: SecretStream, size: int, device: torch.device) -> torch.Tensor:
    """Return the first ``size`` samples of :func:`hansa._noise.draw_steps`, as float64 on ``device``."""
    steps = torch.empty(size, dtype=torch.float64, device=device)
    block_size = MAX_WORDS // DIGITS
    for start in range(0, size, block_size):
        block = steps[start : start + block_size]
        digits = _draw_digits(stream, start * DIGITS, len(block) * DIGITS, device).view(-1, DIGITS)

        block.copy_(digits[:, 0])
        for position in range(1, DIGITS):
            torch.add(digits[:, position], block, alpha=BASE, out=block)

    return steps


def add_steps(values: torch.Tensor, stddev: float, noise_steps: torch.Tensor) -> torch.Tensor:
    """Return :func:`hansa._noise.add_steps`, rounded to the dtype of ``values``."""
    steps = values.to(torch.float64, copy=True)
    steps.mul_(STEPS_PER_STDDEV / stddev)
    steps.round_()
    steps.add_(noise_steps)
    steps.mul_(stddev / STEPS_PER_STDDEV)
    return steps.to(values.dtype)


def _draw_digits(stream: SecretStream, first_word: int, count: int, device: torch.device) -> torch.Tensor:
    """Return the digit of each of ``count`` words. The host decides the five in a million that need further bits."""
    table = get_digit_table()
    high_words = _upload_high_words(device)
    words = read_words(stream, first_word, count, device)

    # Find the index of the last entry at or below each word. The first entry is the smallest int32, so it needs no search.
    last_entries = torch.searchsorted(high_words[1:], words, right=True, out_int32=True)
    ties = (high_words.index_select(0, last_entries) == words).nonzero()[:, 0]
    digits = last_entries.add_(1 - table.reach)  # an entry's index is one less than the number of entries up to it

    if len(ties):
        positions, tied_words = torch.stack([ties, words[ties].long()]).tolist()
        decided = [table.break_tie(stream, first_word + index, word) for index, word in zip(positions, tied_words)]
        digits[ties] = torch.tensor(decided, dtype=torch.int32, device="cpu").to(device)

    return digits


@cache
def _upload_high_words(device: torch.device) -> torch.Tensor:
    return torch.from_numpy(get_digit_table().high_words).to(device)


@cache
def _get_threads(process: int) -> ThreadPoolExecutor:
    """Return the threads that fill buffers. A forked ``process`` needs its own."""
    return ThreadPoolExecutor(min(_MAX_THREADS, os.cpu_count() or 1), thread_name_prefix="keystream")
