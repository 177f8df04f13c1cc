"""Threshold Paillier agrees with python-paillier, and needs exactly its threshold of holders."""

from itertools import combinations

import pytest

from hansa.crypto.he.modular_arithmetic import read_integers, to_bytes, write_residues
from hansa.crypto.he.threshold_paillier import ThresholdKey, deal_key, derive_primes
from hansa.errors import MessageError

BITS = 512
SEED = bytes(32)
PLAINTEXTS = [0, 1, -1, 2**509, -(2**509)]


def decrypt(key, shares, ciphertexts, holders):
    return key.combine({x: key.share_decryption(ciphertexts, shares[x - 1]) for x in holders})


def test_phe_decrypts_our_ciphertexts_and_we_decrypt_its():
    import phe

    key, shares = deal_key(SEED, BITS, 2, 3)
    public = phe.PaillierPublicKey(int(key.n))
    private = phe.PaillierPrivateKey(public, *map(int, derive_primes(SEED, BITS)))
    residues = [plaintext % public.n for plaintext in PLAINTEXTS]

    ours = read_integers(key.encrypt(PLAINTEXTS, bytes([1] * 32)))
    assert [private.raw_decrypt(int(c)) for c in ours] == residues
    theirs = write_residues(map(public.raw_encrypt, residues), key.modulus)
    assert decrypt(key, shares, theirs, (3, 1)) == PLAINTEXTS


@pytest.mark.parametrize(("threshold", "holders"), [(2, 3), (3, 5), (4, 4)])
def test_every_threshold_of_holders_decrypts_and_no_smaller_set_does(threshold, holders):
    key, shares = deal_key(SEED, BITS, threshold, holders)
    ciphertexts = key.encrypt(PLAINTEXTS[2:4], bytes([1] * 32))
    for chosen in combinations(range(1, holders + 1), threshold):
        assert decrypt(key, shares, ciphertexts, chosen) == PLAINTEXTS[2:4]
        with pytest.raises(MessageError, match="do not combine"):
            decrypt(key, shares, ciphertexts, chosen[1:])


def test_the_largest_committee_decrypts():
    key, shares = deal_key(SEED, BITS, 21, 100)
    assert decrypt(key, shares, key.encrypt([-7], bytes([1] * 32)), range(80, 101)) == [-7]


def test_blinded_sum_gives_the_sum_but_does_not_depend_on_the_plaintexts():
    key, shares = deal_key(SEED, BITS, 2, 3)
    blinded_sums = set()
    for first, second in ([5, -9], [2**400, 3]), ([0, 0], [1, -1]):
        vectors = [key.encrypt(first, bytes([1] * 32)), key.encrypt(second, bytes([2] * 32))]
        blinded = key.blind_sum(map(key.extract_randomizers, vectors))
        blinded_sums.add(blinded.tobytes())
        total = key.unblind(decrypt(key, shares, blinded, (1, 2)), key.add(vectors))
        assert total == [a + b for a, b in zip(first, second, strict=True)]
    assert len(blinded_sums) == 1


def test_exponents_have_half_the_length_of_the_modulus():
    """With the base 1 + n, the encryption of 0 is 1 + r n, which shows the exponent r."""
    n = deal_key(SEED, BITS, 2, 3)[0].n
    exponents = [c // n for c in read_integers(ThresholdKey(n, 1 + n, 3).encrypt([0] * 40, SEED))]
    assert len(set(exponents)) == 40 and BITS // 2 <= max(exponents).bit_length() < BITS // 2 + 8


def test_invalid_public_keys_are_rejected():
    key, _ = deal_key(SEED, BITS, 2, 3)
    assert ThresholdKey.parse(key.numbers, BITS, 3) == key
    for numbers in ([key.n], [key.n >> 8, key.base >> 16], [key.n + 1, key.base], [key.n, 1], [key.n, key.n]):
        with pytest.raises(MessageError, match="public key"):
            ThresholdKey.parse([to_bytes(number) for number in numbers], BITS, 3)
