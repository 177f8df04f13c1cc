"""The Python SDK for devices, and the formats that devices share with a fleet's servers.

An app creates one :class:`Device`. The SDK needs the ``device`` extra, which has onnxruntime and cryptography, but
neither PyTorch nor gRPC.
"""

from hansa import _lazy

__all__, __getattr__, __dir__ = _lazy.attach(__name__)
