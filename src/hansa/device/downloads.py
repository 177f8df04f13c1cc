"""The cache of a population's newest model, and of the blobs that it and the last task need."""

from __future__ import annotations

import logging
import threading
from collections.abc import Collection
from typing import Final, Protocol, final

import msgspec
import numpy as np

from hansa.device.envelopes import Trust, VerifiedModel, parse_document
from hansa.device.failures import Refusal, RequestFailed
from hansa.device.gateway_client import GatewayClient, TokenSource
from hansa.device.graph_files import GraphFiles
from hansa.device.local_model import LocalModel, ModelGraphs
from hansa.device.policy import Policy
from hansa.device.task import Blob, Envelope
from hansa.errors import HansaError

_LOG: Final = logging.getLogger("hansa.device")
_MODEL_ENTRY: Final = "model.json"


class Cache(Protocol):
    """Named entries that may be lost or damaged, so whatever is read is verified again."""

    def read(self, name: str) -> bytes | None:
        """Return an entry; None if it is missing."""
        ...

    def write(self, name: str, content: bytes) -> None:
        """Store an entry."""
        ...

    def keep_only(self, names: Collection[str]) -> None:
        """Delete all other entries."""
        ...


@final
class Downloads:
    """Provides verified models, from the cache where possible. Several threads may share it.

    Args:
        cache: stores the blobs, and the envelope of the newest model.
        gateway: downloads them.
        trust, policy: decide whether a published model is used.
        threads: the number of threads that one run of a graph may use.
    """

    def __init__(self, cache: Cache, gateway: GatewayClient, trust: Trust, policy: Policy, threads: int = 1) -> None:
        self._cache = cache
        self._gateway = gateway
        self._trust = trust
        self._policy = policy
        self._threads = threads
        self._lock = threading.RLock()
        self._last: tuple[VerifiedModel, LocalModel] | None = None

    def fetch_for_task(self, verified: VerifiedModel) -> LocalModel:
        """Return the model of a task.

        Raises:
            RequestFailed: a blob cannot be downloaded.
        """
        with self._lock:
            if self._last is not None and self._last[0] == verified:
                return self._last[1]

            model = self._fetch(verified)
            self._prune(verified, self._read_stored_document())
            return model

    def fetch_newest(self, token: TokenSource) -> LocalModel | None:
        """Return the gateway's newest release, or the stored one if that is newer or anything fails.

        Raises:
            HansaError: it has failed, and no model is stored.
        """
        try:
            envelope = self._gateway.fetch_model(token)
            if envelope is not None:
                return self._adopt(envelope)
        except HansaError as error:
            stored = self.read_stored()
            if stored is None:
                raise
            if not (isinstance(error, RequestFailed) and error.is_transient):
                _LOG.warning("keeping the stored model, because the gateway's cannot be used: %s", error)
            return stored

        return self.read_stored()

    def read_stored(self) -> LocalModel | None:
        """Return the stored model without using the network; None if it is missing or damaged."""
        # This takes no lock, so that a download that backs off does not hold up an app's predictions.
        stored = self._read_stored_document()
        if stored is None:
            return None

        contents = []
        for blob in stored.model.blobs:
            content = self._read_blob(blob)
            if content is None:
                return None
            contents.append(content)
        return self._assemble(stored, contents)

    def _adopt(self, envelope: Envelope) -> LocalModel:
        """Store a release in place of the stored one, unless that has a higher sequence number."""
        offered = self._trust.open_model(envelope)

        with self._lock:
            stored = self._read_stored_document()
            if stored is not None and (stored == offered or stored.model.sequence > offered.model.sequence):
                return self._fetch(stored)

            self._policy.check_download(offered.model)
            model = self._fetch(offered)
            if stored is not None and stored.model.graphs != offered.model.graphs:
                # New graphs may need an operator that this device's runtime lacks.
                model.predict(np.zeros((1, *model.interface.x.shape), model.interface.x.dtype))

            # The envelope is written last, so that the stored model stays whole if anything fails.
            self._cache.write(_MODEL_ENTRY, msgspec.json.encode(envelope))
            self._prune(offered)
            return model

    def _read_stored_document(self) -> VerifiedModel | None:
        content = self._cache.read(_MODEL_ENTRY)
        if content is None:
            return None

        try:
            return self._trust.open_model(parse_document(content, Envelope, "the stored model"))
        except Refusal:  # the entry is damaged, or the app now has another key or interface
            return None

    def _fetch(self, verified: VerifiedModel) -> LocalModel:
        contents = []
        for blob in verified.model.blobs:
            content = self._read_blob(blob)
            if content is None:
                content = self._gateway.download(blob)
                self._cache.write(blob.sha256, content)
            contents.append(content)
        return self._assemble(verified, contents)

    def _read_blob(self, blob: Blob) -> bytes | None:
        content = self._cache.read(blob.sha256)
        if content is None or Blob.of(content) != blob:
            return None
        return content

    def _assemble(self, verified: VerifiedModel, contents: list[bytes]) -> LocalModel:
        """Return a model from the contents of its blobs. Loading a graph is slow, so those of the last model are reused."""
        document = verified.model
        assert document.graphs is not None
        parameters = contents[0]
        files = GraphFiles.assemble(document.graphs, dict(zip(document.blobs, contents, strict=True)))

        last = self._last
        if last is not None and last[1].graphs.files == files:
            graphs = last[1].graphs
        else:
            graphs = ModelGraphs(files, self._threads)

        model = LocalModel(graphs, np.frombuffer(parameters, "<f4"), document.training, verified.run, document.round)
        self._last = (verified, model)
        return model

    def _prune(self, *needed: VerifiedModel | None) -> None:
        names = {blob.sha256 for verified in needed if verified is not None for blob in verified.model.blobs}
        self._cache.keep_only({_MODEL_ENTRY, *names})
