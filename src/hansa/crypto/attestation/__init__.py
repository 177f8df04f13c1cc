"""Remote attestation: verifies hardware-signed evidence of what a machine runs, up to the vendor's root certificate.

**Experimental**: supported for compatibility, but not under further development.

The verifier draws a nonce, requests evidence over :func:`bound_data`, and checks it against its own policy.
Verification is offline: it contacts no vendor service, and needs only ``cryptography``.
"""

from hansa import _lazy

__all__, __getattr__, __dir__ = _lazy.attach(__name__)
