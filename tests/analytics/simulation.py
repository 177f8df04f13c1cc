"""Runs a query on a data frame whose column ``hospital`` names each row's party."""

import hansa as hs
from hansa.analytics import Analysis
from tests.analytics.node_settings import simulate_with_policy
from tests.generated.disclosure.hospitals import POLICY, simulate_at_nodes


def ask(query, frame, *, secure=False, min_rows=1, at_nodes=False, policy=POLICY, node=None, **options):
    """Return the answer; with ``at_nodes``, under a new node's policy with ``min_rows = 10`` and behind a secure sum."""
    tables = {name: rows.drop(columns="hospital").assign(label=0.5) for name, rows in frame.groupby("hospital")}
    data = hs.data.load(tables, target="label", missing="keep", **options)
    aggregation = hs.clip(1.0) | hs.secure_sum() if secure or at_nodes else hs.mean()
    plan = hs.Plan(Analysis(query=query, min_rows=POLICY.min_rows if at_nodes else min_rows), aggregation=aggregation)

    run = simulate_at_nodes(plan, data, policy) if at_nodes else simulate_with_policy(plan, data, node)
    return run.raise_if_failed().results["server"]
