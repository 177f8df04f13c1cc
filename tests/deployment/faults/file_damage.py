"""The ways in which a file can be damaged or lost."""

from __future__ import annotations

from pathlib import Path


def remove(file: Path) -> None:
    file.unlink()


def empty(file: Path) -> None:
    file.write_bytes(b"")


def truncate(file: Path) -> None:
    content = file.read_bytes()
    file.write_bytes(content[: len(content) // 2])


def flip_bit(file: Path) -> None:
    """Flip one bit in the middle. A text usually stays text, so only a check of its content can notice."""
    content = bytearray(file.read_bytes())
    if content:
        content[len(content) // 2] ^= 0x01
    file.write_bytes(content)


def invert_bytes(file: Path) -> None:
    """Invert up to 4,096 bytes from the middle on, which covers a database page's header and is not valid UTF-8."""
    content = bytearray(file.read_bytes())
    sector = slice(len(content) // 2, len(content) // 2 + 4096)
    content[sector] = bytes(byte ^ 0xFF for byte in content[sector])
    file.write_bytes(content)


DAMAGES = (remove, empty, truncate, flip_bit, invert_bytes)
