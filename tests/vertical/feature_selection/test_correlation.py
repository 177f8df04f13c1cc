"""Joint correlations across three parties match the joined table and disclose only what is declared."""

from __future__ import annotations

from typing import Any

import msgspec
import numpy as np
import pytest

import hansa as hs
from hansa.core.message import Message
from hansa.core.tensor import Array, Tensor
from hansa.errors import ConfigError
from hansa.simulation.simulate import try_simulate
from hansa.testing import laws
from hansa.testing.interception import tampered
from hansa.vertical import Correlations, Inflation, JointCorrelation
from hansa.vertical.feature_selection import correlation as joint_correlation
from hansa.vertical.feature_selection.he_inner_products import EncryptedInnerProducts
from hansa.vertical.psi import protocol as intersection
from hansa.vertical.psi.common_rows import SameRows
from hansa.vertical.psi.repeated_rows import RowCounts
from tests.vertical.linear.he_cases import COLUMNS, ROWS, X, data


def plan(**settings: Any) -> hs.Plan:
    return hs.Plan(
        JointCorrelation(**{"security_level": "toy", "scheme": "okamoto-uchiyama", "deadline": 20.0, **settings})
    )


def test_correlations_match_the_joined_table() -> None:
    run = hs.simulate(plan(), data())
    result = run.results["guest"]
    assert isinstance(result, Correlations) and result.parties == ["guest", "shop", "shop", "phone"]
    np.testing.assert_allclose(result.matrix.array, np.corrcoef(X.T), atol=1e-6)
    ones = np.ones((ROWS, 1))
    for index in range(4):  # VIF = 1 / (1 - R^2), from regressing each column on the others
        others = np.concatenate([np.delete(X, index, axis=1), ones], axis=1)
        residual = X[:, index] - others @ np.linalg.lstsq(others, X[:, index], rcond=None)[0]
        assert result.inflation.array[index] == pytest.approx(X[:, index].var() / residual.var(), rel=1e-4)
    for name, columns in COLUMNS.items():
        host_result = run.results[name]
        if isinstance(host_result, Inflation):
            assert host_result.values.array.tolist() == result.inflation.array[columns].tolist()
    assert list(result.table()) == ["party", "column", "inflation", "guest_0", "shop_0", "shop_1", "phone_0"]


def test_wide_rows_span_several_ciphertexts() -> None:
    x = np.random.Generator(np.random.Philox(1)).normal(size=(40, 12))
    tables = {
        "guest": hs.data.arrays(x[:, :7], None, ids=np.arange(40)),
        "host": hs.data.arrays(x[:, 7:], None, ids=np.arange(40)),
    }
    result = hs.simulate(plan(scheme="paillier"), tables).results["guest"]
    assert isinstance(result, Correlations)
    np.testing.assert_allclose(result.matrix.array, np.corrcoef(x.T), atol=1e-6)


def test_discloses_only_declared_messages() -> None:
    psi_messages: set[type[Message]] = {intersection.Blinded, intersection.Places, SameRows}
    peer_messages: set[type[Message]] = {joint_correlation.MaskedProducts}
    received: dict[str, set[type[Message]]] = {
        "guest": {*psi_messages, *peer_messages, joint_correlation.HostProducts},
        "host": {
            *psi_messages,
            *peer_messages,
            intersection.Common,
            RowCounts,
            joint_correlation.EncryptedColumns,
            Inflation,
        },
    }
    run = laws.discloses_only(plan(), data(), received, record=("shop", "guest"))
    # A host that decrypts its inner products with another host sees masked values.
    (products,) = run.view("shop").of(joint_correlation.MaskedProducts)
    (reply,) = (
        message
        for message in run.view("guest").of(joint_correlation.HostProducts)
        if isinstance(message, joint_correlation.HostProducts) and message.opened
    )
    assert isinstance(products, joint_correlation.MaskedProducts)
    for row in reply.opened[0].array:
        assert int.from_bytes(row.tobytes(), "little", signed=True) > 2 ** (8 * (row.size - 1) - 40)


@pytest.mark.slow
def test_restart_network_and_failure_conformance() -> None:
    laws.survives_state_loss(plan(), data())
    laws.runs_over_a_network(plan(), data())
    laws.never_deadlocks(plan(), data(), examples=15)


def _run_error(x: Array, y: Array) -> str:
    ids = np.arange(len(x))
    return str(
        try_simulate(
            plan(), {"guest": hs.data.arrays(x, None, ids=ids), "host": hs.data.arrays(y, None, ids=ids)}
        ).error
    )


def test_invalid_input_is_rejected() -> None:
    x = np.random.Generator(np.random.Philox(1)).normal(size=(6, 5))
    assert "would reveal the values of 'host'" in _run_error(x, x[:, :1])
    assert "column 1 of 'guest' is constant" in _run_error(x[:, :2] * [1, 0], x[:, :1])
    with pytest.raises(ConfigError, match=r"align\.output"):
        plan(align=hs.vertical.PSI(output="guest"))

    def corrupt(sender: str, to: str, message: Message) -> Message:
        if isinstance(message, joint_correlation.HostProducts) and sender == "phone":
            return msgspec.structs.replace(message, own=Tensor(np.eye(2)))
        return message

    error = str(try_simulate(hs.Plan(tampered(plan().protocol, corrupt)), data()).error)
    assert "malformed inner products" in error


def test_single_row_feature_leaks_the_hosts_value() -> None:
    """This leak is documented in the threat model."""
    ids, values = np.arange(40), np.random.Generator(np.random.Philox(2)).normal(size=(40, 1))
    tables = {"guest": hs.data.arrays(np.eye(40)[:, :8], None, ids=ids), "host": hs.data.arrays(values, None, ids=ids)}
    result = hs.simulate(plan(), tables).results["guest"]
    assert isinstance(result, Correlations)
    scaled = (values[:8, 0] - values.mean()) / values.std()
    np.testing.assert_allclose(result.matrix.array[:8, 8] * np.sqrt(39), scaled, atol=1e-5)


@pytest.mark.parametrize("widths", [(10, 1, 9), (10, 9, 1), (1, 10, 9)])
def test_hosts_count_the_features_of_all_parties(widths) -> None:
    """Every pair of parties has fewer features than rows, but two parties could solve for the third one's."""
    ids, x = np.arange(20), np.random.default_rng(0).normal(size=(20, 20))
    guest, first, second = (hs.data.arrays(part, None, ids=ids) for part in np.split(x, np.cumsum(widths)[:2], axis=1))
    run = try_simulate(plan(), {"guest": guest, "host": hs.data.Columns({"a": first, "b": second})}, record=("guest",))
    assert "too few aligned rows" in str(run.error)
    assert not run.view("guest").of(joint_correlation.HostProducts)


def test_features_are_counted_from_packed_products() -> None:
    encryption, x = EncryptedInnerProducts("okamoto-uchiyama", "toy", 4, 7), np.ones((4, 7), np.int64)
    key, ciphertexts = encryption.encrypt_features(bytes(32), x, bytes(32))
    products = encryption.multiply(key, ciphertexts, x[:, :3], bytes(32), bytes(32))
    assert len(products) > encryption.count_features(key, len(products)) == 3
