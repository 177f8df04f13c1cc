"""The federation's PKI: the names, keys and certificates with which parties authenticate each other.

``names`` defines identities, ``keys`` a party's key pairs, and ``files`` how secrets are stored. The certificate
authority (CA) in ``authority`` issues ``certificates``. A new member enrols with an ``invitation`` and stores its
``credentials`` in its home. This package does no network I/O, and takes the current time as an argument.
"""

from hansa import _lazy

__all__, __getattr__, __dir__ = _lazy.attach(__name__)
