"""Released migrations never change: databases that applied the old text would differ from new ones of the same version.

If a test here fails, revert the edit and append a new migration. Add its hashes when it is released.
"""

import hashlib

import pytest

from hansa._compat.home.schema import STEP_1
from hansa.deployment.store.backends.migrations import MIGRATIONS

STEP_1_OF_0_1_0 = "854157397f48338c3547013022faab6d584dc5fff4e7ef0280a9016ea27f80cc"
# The SHA-256 of each migration for SQLite and for PostgreSQL. Release 0.2.0 has 1 to 8, and 0.3.0 has 1 to 12.
RELEASED = [
    (
        "c4f2b2c93f97f800ef1bd538f11e2ffa0aa7505ac509dd58dc85f0f24ec23361",
        "9aefa1663605b30489acb009f76267118afe70b87449574d85b039d4f3e99411",
    ),
    (
        "e193b5f7dcd5dadc25a5498124d658d239463a69fc2ea36653819fc24d383cd8",
        "d7c71d4198f20e5b74213b75328689bfe0d1208c969d984f3d604a5d75c48f82",
    ),
    (
        "a5a9d867c85580ac9101b8c991b9d405611c4de8373ba04400b4ed3c2821e57c",
        "12bfa0fbb39b4e3ca15bb1b29332f9d8b140bf3097130229955b49842c03fade",
    ),
    (
        "178bd8cdbfb43b25e7f97812922c35e4d646d80d88c955a4745a834c31f092ce",
        "1e5ecbac8e51e807e1d805b041e2eb6092a6decb0a2ec897f7d64b4b9ab085d6",
    ),
    (
        "65ad4acd040d4ab7109e0c8d6fa1e5c4ce3adc60d511f2cf455e787153495580",
        "2ff995090869233695deffcdc8f99d491a7f253a2bcdfe6c051e896b666508d4",
    ),
    (
        "9d0f90a2b8ecf5695213089fd5b9377be273301dee7678c1bfd48b349efcf96a",
        "b401b259453701b28900c5ef95b875e4ee948b257c9e810badf4c66e1cf3caca",
    ),
    (
        "0092bb3b445882e5479a4001c16abfa13798a90675bc38cb2067518c491f3fef",
        "9a2973ca8900d9099d6d7172099da6358069aa8a90d7379bd2e850c4cbb74a2c",
    ),
    (
        "61f4d0d64f01d0ba9ac8e7dc7726723ca1e67933121b3db05b65fa93a3de3652",
        "50caa8f0311d9c33c5ad8368e667b8d67690c9443aa1137f95a7d635222fa101",
    ),
    (
        "84f7959dff9246274c3acf9876baa67e315c5ba6fd018b9ae14ec6daf9e39402",
        "a7f96fbe1f54c451d7bb9c23df7ddb8fa775d39ed299292adfbabe4d057ee02a",
    ),
    (
        "fac5111a9eb0a7430c2e7b4b6b1359a9ee302eb54ddd3c33b43dc9eaf2e39130",
        "c00b4bd70e2976c610b633852fdd260caf3055d82673991dfd34145a21335e03",
    ),
    (
        "d9a56e2c34af540c038c1a9fa820f8b146500470a5215efbdf2d2869af48078c",
        "151650323422987c1c42e24ec69e5cec6ada8c7653f203928a23c1c1be92507d",
    ),
    (
        "3611fd176b21d677cfe8378335a3567eb5f9eae87813f78e550d599dd9d4f571",
        "045cb2d4f35ffaa1b4977eccf1bf326ddea3f27995295ee59f5e3fdea2dfb270",
    ),
]


def sha256(text):
    return hashlib.sha256(text.encode()).hexdigest()


def test_schema_of_0_1_0_is_unchanged():
    assert sha256(STEP_1) == STEP_1_OF_0_1_0


def test_released_sqlite_migrations_are_unchanged():
    assert [sha256(step) for step in MIGRATIONS[: len(RELEASED)]] == [sqlite for sqlite, _ in RELEASED]


def test_released_postgresql_migrations_are_unchanged():
    pytest.importorskip("psycopg")
    from hansa.deployment.store.backends.postgresql import translate

    assert [sha256(translate(step)) for step in MIGRATIONS[: len(RELEASED)]] == [pinned for _, pinned in RELEASED]
