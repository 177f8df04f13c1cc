"""Every protocol is useful at its defaults: in a rehearsal, and on new nodes with no more consent than that named.

The plan has only the protocol's name and what no default can decide. A model must predict new rows, through the command
line, better than scikit-learn does with one party's data. A protocol that fails says why in ``evidence.shortfall``, which
keeps it experimental. A protocol that trains no model must give the nodes the table that it gave in the rehearsal.
"""

import numpy as np
import pytest

from hansa.config.stability import find_evidence
from tests.generated.protocols.recipes import get_family
from tests.generated.stable import stable_protocol
from tests.generated.usefulness.plans import NAMES
from tests.generated.usefulness.results import TABLES, check_usefulness, read_table, rehearse, run_on_nodes

pytestmark = pytest.mark.slow

MAIN_METHODS = (
    "fedavg",
    "boosting",
    "secureboost",
    "mpc_regression",
    "transfer_learning",
    "ditto",
    "fedbuff",
    "hierarchical",
    "d_psgd",
)
WITH_MODELS = [name for name in NAMES if name not in {*TABLES, "unbalanced_psi", "prediction_service"}]


@pytest.mark.essential(cover=[stable_protocol])
@pytest.mark.parametrize("name", NAMES)
def test_rehearsal_is_useful_and_a_stable_protocol_needs_no_consent(nodes, name):
    rehearsal = rehearse(nodes, name)
    if stable_protocol(name):
        assert "protocols" not in dict(rehearsal.consents)

    if name in TABLES:
        assert read_table(rehearsal).size
    elif name in WITH_MODELS:
        check_usefulness(rehearsal)


# tests/generated/protocols compares the nodes' result of each protocol with its simulation.
@pytest.mark.essential(keep=["fedavg", "boosting", "secureboost", "mpc_regression", "analysis"])
@pytest.mark.grid(cover=[lambda name: (get_family(name), bool(stable_protocol(name)))])
@pytest.mark.parametrize("name", NAMES)
def test_new_nodes_deliver_a_useful_result(nodes, name):
    result = run_on_nodes(nodes, name)
    if name in TABLES:
        # Which rows a selection holds out depends on the secret order of the intersection.
        tolerance = 0.5 if name == "feature_selection" else 1e-6
        np.testing.assert_allclose(read_table(result), read_table(rehearse(nodes, name)), rtol=tolerance)
    elif name != "unbalanced_psi":  # its sets of IDs are only the input of later runs
        check_usefulness(result)


def test_the_main_method_of_each_kind_is_stable():
    assert [name for name in MAIN_METHODS if find_evidence("protocols", name).maturity != "stable"] == []
