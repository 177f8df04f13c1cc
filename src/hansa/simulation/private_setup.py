"""The private setup in a simulation, with the functions that nodes and a hub use.

The parties' examples are encoded before any program starts, so the setup runs as the data is loaded. The data then carries
the learned codebook, and the plan adopts it from there.
"""

from __future__ import annotations

import re
import warnings
from collections.abc import Callable, Iterable
from dataclasses import replace
from hashlib import sha256

from hansa.core.rng import Key
from hansa.core.table.column_survey import to_codebook
from hansa.crypto.primitives.prg import subkey
from hansa.data import FederatedData
from hansa.data.readers.encoding.codebook_mismatch import UNLISTED
from hansa.data.site.request import DataRequest
from hansa.plan.plan import Plan, with_learned_codebook
from hansa.privacy.setup.codebook import learn_codebook, list_findings, require_same_classes
from hansa.privacy.setup.survey import survey_party


def read_after_setup(
    plan: Plan,
    parties: Iterable[tuple[str, FederatedData, int]],
    read: Callable[[Plan], FederatedData],
    min_rows: int,
) -> FederatedData:
    """Learn the plan's codebook, and return the data in that encoding.

    Args:
        plan: a plan with a private setup, whose noise key or else its seed decides the noise.
        parties: yields each party's name, the data that was read for its survey, and its index in that data.
        read: reads all parties' data for the plan with its learned codebook.
        min_rows: the sites' setting of that name.

    Raises:
        DataError: a table cannot be used, or the noise hides the target.
    """
    setup = plan.private_setup
    assert setup is not None
    root = (
        subkey(plan.noise_key, "private setup") if plan.noise_key else Key.root(plan.seed).child("private setup").digest
    )

    surveys = {}
    with warnings.catch_warnings(action="ignore"):  # the second reading issues them again
        for name, data, index in parties:
            surveys[name] = survey_party(data, index, setup, min_people=min_rows, key=subkey(root, name))

    if plan.require_same_classes:
        require_same_classes(surveys, plan.target)
    entries = learn_codebook(surveys.values(), plan.target, for_trees=DataRequest.of(plan).handles_gaps)
    codebook = to_codebook(entries)

    # A learned feature lacks its rare levels by design, which the findings say once.
    with warnings.catch_warnings():
        for name in entries.keys() - {plan.target}:
            warnings.filterwarnings("ignore", re.escape(f"column '{name}' {UNLISTED}"))
        data = read(with_learned_codebook(plan, codebook))

    notes = (*data.origin.notes, *list_findings(entries, plan.target))
    data.origin = replace(data.origin, learned=(_list_terms(plan), codebook), notes=notes)
    return data


def adopt_codebook(plan: Plan, data: FederatedData) -> Plan:
    """Return the plan with the codebook that the data carries, if the same setup has learned it, and else without one."""
    terms, codebook = data.origin.learned or (None, None)
    return with_learned_codebook(plan, codebook if terms == _list_terms(plan) else None)


def _list_terms(plan: Plan) -> object:
    """Return what a learned codebook depends on. Data that is loaded once serves every seed, as its split does."""
    request = DataRequest.of(plan)

    # A run with secret noise must not adopt a codebook whose noise is public, or is known to another run's folder.
    key_digest = sha256(plan.noise_key).digest()
    return plan.private_setup, plan.stated_codebook, request.study, request.handles_gaps, key_digest
