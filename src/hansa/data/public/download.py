"""Download one file and check it."""

from __future__ import annotations

import hashlib
import http.client
import sys
import urllib.error
import urllib.request
from pathlib import Path
from typing import Final

from hansa.core.tls import create_client_context
from hansa.core.urllib_proxies import ProxySelector
from hansa.data.public.catalogue import Download
from hansa.errors import DataError

_BLOCK_BYTES: Final = 1 << 20
_TIMEOUT_SECONDS: Final = 60.0
_UNKNOWN_SIZE_LIMIT: Final = 1 << 30


def fetch(download: Download, folder: Path) -> Path:
    """Write ``download`` into ``folder``, and return the file. The environment's proxy settings apply.

    Raises:
        DataError: the source does not answer, or sends other bytes than the expected ones.
    """
    size_note = "" if download.size is None else f" ({download.size / 1e6:,.2f} MB)"
    sys.stderr.write(f"Downloading {download.url}{size_note}\n")

    path = folder / download.name
    digest = hashlib.new(download.algorithm, usedforsecurity=False)
    limit = download.size or _UNKNOWN_SIZE_LIMIT
    received = 0
    try:
        https = urllib.request.HTTPSHandler(context=create_client_context())
        response = urllib.request.build_opener(ProxySelector(), https).open(download.url, timeout=_TIMEOUT_SECONDS)
        with response, path.open("wb") as file:
            while block := response.read(_BLOCK_BYTES):
                received += len(block)
                if received > limit:
                    raise DataError(f"{download.url} sent more than the expected {limit:,} bytes")
                digest.update(block)
                file.write(block)
    except (OSError, http.client.HTTPException) as error:
        if isinstance(error, urllib.error.HTTPError):
            error.close()
        cause = getattr(error, "reason", error)
        raise DataError(f"the download of {download.url} failed ({cause})") from None

    if download.size is not None and received < download.size:
        raise DataError(f"{download.url} sent only {received:,} of the expected {download.size:,} bytes")
    if digest.hexdigest() != download.checksum:
        raise DataError(f"{download.url} has the checksum {digest.hexdigest()}, not {download.checksum}")

    return path
