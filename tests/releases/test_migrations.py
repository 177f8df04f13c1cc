"""Released migrations never change: databases that applied the old text would differ from new ones of the same version.

If a test here fails, revert the edit and append a new migration. Add its hashes when it is released.
"""

import hashlib

import pytest

from hansa.deployment.store.backends.migrations import MIGRATIONS
from hansa.migrations.home.schema import STEP_1

STEP_1_OF_0_1_0 = "854157397f48338c3547013022faab6d584dc5fff4e7ef0280a9016ea27f80cc"
# The SHA-256 of each migration for SQLite and for PostgreSQL. Release 0.2.0 has 8, 0.3.0 has 12, 0.4.0 has 21,
# 0.5.0 has 26, 0.6.0 has 29, and 0.7.0 and 0.8.0 have 30.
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
    (
        "557aa87fef2c43f33dc7a80a920d666031d511b125ff0827c30d679df98831b2",
        "4daac567898e3325fd1fb99be8843612fa88aca71b9120117fa7aa53ce534289",
    ),
    (
        "20910a2bf68a6b0142c5f474d8a8d936b300076e0c473381825145b232058413",
        "d5a73a740fd819e11289fcc00778408df17974bb103e9f3edb10a570a3b35873",
    ),
    (
        "08612ef6b86e0cd2e9d08c0dc132c689b845ff85a917b43cb0dafc92ecc927df",
        "b26ee54b233bd6978873e20f1f03b0e2117be71a3e08325c9e63dd312c8ea127",
    ),
    (
        "529bf04aed2a1e2f0eab5df10edc136fd74dcbdf48ff009954fde1299cb23b56",
        "0c05e39ae1d4aa7105a71c94363cac5a2230b36ae4db98315d74fba12165107e",
    ),
    (
        "6bc0e4effbf2f52d0e734cd279f0b21b900fab82cd150c52c1ec132cafcf66d4",
        "def83be5ffa99da5b3ebda24072afade067db43b73b17fdcd852f719e1c3e91c",
    ),
    (
        "676d6c83f70ac3095787b9ea2313290f8c1989438a2d0ed6099d73918bcc8caf",
        "9403270df69d9400da84d0439b769ff6552ac7a10b0e4ac3089790515ed78913",
    ),
    (
        "496a1e24d95d8aa455ed8f1ea94d6672b7d4420fa7d85019a9705e32e8cf5f91",
        "5dab662cb86875e47e9bdb7be689d61268c1cdca7acfc13e129ec09e4faac829",
    ),
    (
        "01dfb5cd78a70acde1f2638436407b4516f5a7dd5b695ad6852f28946ec89f4a",
        "242220d24f123754a8d1830ca58091a0f78d3d40d9042097e5e6221df7d8faff",
    ),
    (
        "bd5f01b62b3499a7e3b815482da71c25370131621e717fa0c14e3e0a6e86d66f",
        "761cd27652893858e28d495e99c54e3af61fe951bb692bfadb870f646e93a6fc",
    ),
    (
        "7e9c4f72e61b445cec98fe7a1a98874839ce8b5222d52b7ea0d23b55bb748f1b",
        "7ba3cbddff7a17108de11c8fab5fc68fc7b9453668e3b3be0c84396bfc35ff6f",
    ),
    (
        "a9e98e75e19da7c1741be83d008f6e59a3dcd0b3a0c418a67a296a8d6a24750d",
        "ab29950dcd552cdeacbf67e110e64c904c858fdc10e09a01953f12e9ca1a54ce",
    ),
    (
        "8fc1807fa3357fe7f55eda85cd0a14e73171e2cd88d196b59703d9aa0ecf022e",
        "12fdbd4c3f62166b3bfb2963a27ed8d83311dec6e602a806b94c7d2c3fba69e0",
    ),
    (
        "7e8471fffed29001a888df284944c7bf169c6135e16d597d755a939135893555",
        "c41e75fd763e06000ebb38308368620710bae2c3d9d52acf40ef8f0a13f7d191",
    ),
    (
        "ced3e1f2cec89391e179a50daa01f9a19d15b80b251fbc8129551028c7ea2c8b",
        "e84dd6a5efd4914c728750c2f50c284283a0bd91fbdf92ddde34a8c0ac58233c",
    ),
    (
        "9a1705efa14153765c03e7449787c4847cc98c1c86311f5e8b290dc2a06711c5",
        "8a17f8500feda74f1ad609fc6a3149d589d0d4af8beff2af780154733f7f3cb9",
    ),
    (
        "eba9f5b4d300566652bc6d3a7419b243e7264ec14b32219bb058d57875ff6f56",
        "6bd066591a31fff347a86684cf5b5d35fb2c4e7e9cc093ce9ab981cedcdd4b35",
    ),
    (
        "2a551c19de2cd54ecc1f5d6a413775cc23a19f1bc2a901691356bb2e5c40c00d",
        "9c41d0b50272928ae2438edb1c7df42b18c4e53a24ad8bb100bdcaa734ea27ef",
    ),
    (
        "a12385a3468dba1eab62dee7d81a9ec9771908b23ad6a06e449baf0ca2b6dd4e",
        "c296c109d6423be924b69353bb188f0441721f4a80f33478049d8ca9f0117a91",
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
