"""Cryptographic building blocks, free of parties, files and networking.

- ``primitives``: key agreement, PRGs, streaming AEAD, elliptic curves and SSH signatures.
- ``secagg``: pairwise masking and key committees for secure aggregation.
- ``mpc``: Shamir and additive secret sharing, Beaver triples, comparison and exponentiation.
- ``he``: additively homomorphic encryption (Paillier, Okamoto-Uchiyama) and key-homomorphic RLWE encryption.
- ``ot``: oblivious transfer, puncturable PRFs and oblivious PRFs.
- ``zk``: Pedersen commitments, verifiable sums and zero-knowledge proofs of norm bounds.
- ``transparency``: Merkle trees, signed checkpoints, witnesses and timestamps for append-only logs.
- ``attestation``: verification of remote attestation evidence.

The standard primitives come from the ``cryptography`` library. Each module cites its source, and the tests include
published test vectors.
"""

from hansa import _lazy

__all__, __getattr__, __dir__ = _lazy.attach(__name__)
