"""The group and Paillier encryption against published vectors and a second implementation."""

import hashlib

import numpy as np
import phe
import pytest
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey

from hansa.crypto.he.modular_arithmetic import read_residues, write_residues
from hansa.crypto.he.paillier import paillier_secret_key, textbook_secret_key
from hansa.crypto.primitives import ristretto255

# RFC 9496, Appendix A.1: 1 to 5 times the generator.
MULTIPLES = [
    "e2f2ae0a6abc4e71a884a961c500515f58e30b6aa582dd8db6a65945e08d2d76",
    "6a493210f7499cd17fecb510ae0cea23a110e8d5b901f8acadd3095c73a3b919",
    "94741f5d5d52755ece4f23f044ee27d5d1ea1e2bd196b462166b16152a9d0259",
    "da80862773358b466ffadfe0b3293ab3d9fd53c5ea6c955358f568322daf6a57",
    "e882b131016b52c1d3337080187cf768423efccbb517bb495ab812c4160ff44e",
]


def scalar(k):
    return k.to_bytes(32, "little")


def to_hex(points):
    return [point.tobytes().hex() for point in points]


def test_ristretto255_arithmetic_matches_rfc_9496():
    points = ristretto255.multiply_base([scalar(k) for k in range(1, 6)])
    assert to_hex(points) == MULTIPLES
    assert to_hex(ristretto255.multiply(scalar(2), points[:2])) == [MULTIPLES[1], MULTIPLES[3]]
    assert to_hex(ristretto255.subtract(bytes.fromhex(MULTIPLES[4]), points[:4])) == MULTIPLES[3::-1]


def test_ristretto255_element_derivation_matches_rfc_9496():
    digest = hashlib.sha512(b"Ristretto is traditionally a short shot of espresso coffee").digest()
    points = ristretto255.map_to_points(np.frombuffer(digest, np.uint8)[None])
    assert to_hex(points) == ["3066f82a1a747d45120d1740f14358531a8f04bbffe6a819f86dfe50f44a0a46"]


def test_x25519_matches_openssl_and_ristretto255():
    secret, hashes = bytes(range(32)), np.random.default_rng(0).integers(0, 256, (200, 64), np.uint8)
    points = ristretto255.map_to_points(hashes)
    coordinates, key = ristretto255.to_montgomery(points), X25519PrivateKey.from_private_bytes(secret)
    products = ristretto255.multiply_x25519(secret, coordinates)
    assert to_hex(products) == [key.exchange(X25519PublicKey.from_public_bytes(u.tobytes())).hex() for u in coordinates]
    # The conversion commutes with multiplication, up to the torsion that a further X25519 clears.
    clamped = scalar(int.from_bytes(secret, "little") & (2**254 - 8) | 2**254)
    converted = ristretto255.to_montgomery(ristretto255.multiply(clamped, points))
    assert to_hex(ristretto255.multiply_x25519(secret, converted)) == to_hex(
        ristretto255.multiply_x25519(secret, products)
    )


@pytest.mark.parametrize("level", ["toy", pytest.param("112-bit", marks=pytest.mark.slow)])
@pytest.mark.parametrize("derive_key", [paillier_secret_key, textbook_secret_key])
def test_paillier_and_phe_decrypt_each_others_ciphertexts(derive_key, level):
    key = derive_key(bytes(range(32)), level)
    p, q = (int(component.prime) for component in key._components)
    public = phe.PaillierPublicKey(p * q)
    private = phe.PaillierPrivateKey(public, p, q)
    plaintexts = [0, 1, -1, 2**100, -(3**60)]
    residues = [m % public.n for m in plaintexts]

    for encrypt in (key.encrypt, key.public.encrypt):
        ciphertexts = read_residues(encrypt(plaintexts, bytes(32)), public.nsquare)
        assert [private.raw_decrypt(int(c)) for c in ciphertexts] == residues
    ciphertexts = write_residues([public.raw_encrypt(m) for m in residues], public.nsquare)
    assert key.decrypt(ciphertexts, 128) == plaintexts
