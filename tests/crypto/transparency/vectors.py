"""Reference vectors for Merkle trees and OpenTimestamps proofs."""

from __future__ import annotations

# Test vectors from the merkletree tests of github.com/google/certificate-transparency.
ENTRIES = [bytes.fromhex(text) for text in ("", "00", "10", "2021", "3031", "40414243", "5051525354555657", "606162636465666768696a6b6c6d6e6f")]  # fmt: skip
ROOTS = (
    "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855",
    "6e340b9cffb37a989ca544e6bb780a2c78901d3fb33738768511a30617afa01d",
    "fac54203e7cc696cf0dfcb42c92a1d9dbaf70ad9e621f4bd8d98662f00e3c125",
    "aeb6bcfe274b70a14fb067a5e5578264db0fa9b51af5e0ba159158f329e06e77",
    "d37ee418976dd95753c1c73862b9398fa2a2cf9b4ff0fdfe8b30cd95209614b7",
    "4e3bbb1f7b478dcfe71fb631631519a3bca12c9aefca1612bfce4c13a86264d4",
    "76e67dadbcdf1e10e1b74ddc608abd2f98dfb16fbce75277b5232a127f2087ef",
    "ddb89be403809e325750d3d263cd78929c2942b7942a34b77e122c9594a74c8c",
    "5dc9da79a70659a9ad559cb701ded9a2ab9d823aad2f4960cfe370eff4604328",
)


TEXT = b"a signed head\n"
# Written by python-opentimestamps 0.4.5 with two calendars. The first has a pending attestation and, from the same
# hash, one for block 840,000.
FILE = bytes.fromhex(
    "004f70656e54696d657374616d7073000050726f6f6600bf89e2e884e892940108cbf1275bd6b7d95412315c42855c98f871aa65d2b70c61074beca9f94fea0384"
    "fff028" + "01" * 40 + "08ff0083dfe30d2ef90c8e121168747470733a2f2f612e6578616d706c65"
    "f1c801" + "02" * 200 + "0808000588960d73d7190103c0a233"
    "f001030083dfe30d2ef90c8e121168747470733a2f2f622e6578616d706c65"
)  # fmt: skip
