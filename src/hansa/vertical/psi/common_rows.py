"""Finds the rows that all parties have in common, and puts them in the same order at every party.

This is called entity alignment, and it is the first step of every vertical protocol.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from hansa.core.examples import Examples
from hansa.core.party import Party
from hansa.core.protocol import sent_by
from hansa.core.tensor import Array
from hansa.errors import ConfigError, DataError, QuorumNotReached
from hansa.vertical.engine.aligned_rows import Aligned, Alignment
from hansa.vertical.engine.preprocessing import impute_without, restore_gaps
from hansa.vertical.engine.training_schema import get_selection
from hansa.vertical.psi import protocol as intersection
from hansa.vertical.psi import shared_split, shared_validation
from hansa.vertical.psi.ids import deduplicate, hash_ids
from hansa.vertical.psi.protocol import PSI, align, check_intersection_size
from hansa.vertical.psi.shared_split import SameRows, agree_on_split, confirm_same_rows

GUEST: Final = intersection.GUEST | shared_split.GUEST
"""The messages that the guest receives in :func:`common_rows`, for :attr:`hansa.core.protocol.Role.receives`."""
HOST: Final = intersection.HOST | shared_split.HOST
"""The messages that a host receives in :func:`common_rows`."""
GUEST_WITHOUT_SPLIT: Final = intersection.GUEST | sent_by("host", kinds=(SameRows,))
HOST_WITHOUT_SPLIT: Final = PSI().omit_unsent(intersection.HOST) | sent_by("guest", kinds=(SameRows,))
"""The messages that a host receives with ``splits=False``, when no party learns which rows are test rows, or repeated."""


async def common_rows(
    me: Party,
    how: PSI,
    known: Alignment | None = None,
    labelled: bool = True,
    missing: bool = False,
    *,
    test: float | None = None,
    splits: bool = True,
    allows_host_labels: bool = False,
    validation: float = 0.0,
) -> Aligned:
    """Align the parties and return this party's columns of the rows in the intersection.

    The alignment comes from the run that the plan names in ``[inputs] alignment = "run:customers"``; otherwise PSI runs
    now. If the plan names a feature selection, as in ``[inputs] columns = "run:selection"``, only those columns are kept.

    *Guarantees*: on return, row ``i`` refers to the same entity at the guest and at every host, and
    :meth:`Aligned.divided` gives all of them the same training and test rows.

    Args:
        me: the guest or a host, whose role receives :data:`GUEST` or :data:`HOST`.
        how: the PSI settings.
        known: the alignment from the party's checkpoint, when the program resumes.
        labelled: whether the protocol learns from the labels. If so, the guest must have labels, no host may, and the
            plan may name no model to start from.
        missing: whether the protocol accepts missing values (NaN).
        test: the fraction of the rows that the protocol holds out, which it also passes to :meth:`Aligned.divided`. None
            if it holds out rows only where ``how.split``, an earlier run or a source's ``split_by`` asks for that.
        splits: False for inference, which treats all rows alike.
        allows_host_labels: whether a host may have labels of its own.
        validation: the fraction of the training rows that early stopping holds out; see :meth:`Aligned.split_validation`.
            The roles then also receive the messages of :mod:`hansa.vertical.psi.shared_validation`.

    Raises:
        ConfigError: a training names a model to start from, or a feature selection that has seen its test rows.
        DataError: this party's table is unusable, or another party has a different alignment.
        QuorumNotReached: a party timed out, or the intersection is too small.
    """
    _check_table(me, me.data.train, is_training=labelled, allows_host_labels=allows_host_labels)
    examples = _select_features(me, me.data.train.x)
    if not missing and examples.x.dtype.kind == "f" and np.isnan(examples.x).any():
        raise DataError(
            f"'{me.name}' has missing values, which only trees support; load the table with missing='mean' or 'drop'"
        )

    if known is None:
        alignment = await _align_and_split(me, how, test, splits)
        if validation and how.splits_by_key:
            alignment = await shared_validation.agree_on_validation(
                me, alignment, test=test or 0.0, fraction=validation, deadline=how.deadline
            )
    else:
        _check_table_unchanged(me)
        alignment = known

    aligned = Aligned(alignment, examples)
    _, test_rows = aligned.divided(test or 0.0)
    x = impute_without(me.data, test_rows.rows)
    return aligned if x is me.data.train.x else Aligned(alignment, _select_features(me, x))


def _select_features(me: Party, x: Array) -> Examples:
    """Return the party's examples with the features ``x`` or, under a feature selection, with those that it kept."""
    table = me.data.train
    selected = get_selection(me)
    if selected is not None:
        if selected.read.is_woe_encoded:
            x = restore_gaps(me.data, x)
        x = selected.read.chosen(me, x)  # encoded as they were for the selection
    if x is table.x:
        return table

    y = table.y if table.labelled else None
    return Examples(x, y, ids=table.ids, weights=table.weights, persons=table.persons)


async def _align_and_split(me: Party, how: PSI, test: float | None, splits: bool) -> Alignment:
    """Return the alignment on which all parties agree; the arguments are those of :func:`common_rows`."""
    if not splits and how.split is not None:
        raise ConfigError("align.split has no effect here, because a prediction covers all aligned rows; remove it")

    earlier_alignment = me.inputs.get("alignment")
    alignment = earlier_alignment if isinstance(earlier_alignment, Alignment) else await align(me, how)
    check_intersection_size(me, how, alignment.common)  # the earlier run may have had a lower minimum
    if not splits:
        return await confirm_same_rows(me, alignment, how.deadline)

    await _require_enough_people(me, alignment, how)
    return await agree_on_split(
        me,
        alignment,
        how.split,
        test=test,
        min_rows=how.min_intersection,
        deadline=how.deadline,
        by_key=how.splits_by_key,
    )


async def _require_enough_people(me: Party, alignment: Alignment, how: PSI) -> None:
    """Apply a node's ``min_rows`` to the intersection, whatever the plan's ``min_intersection`` is.

    A model or a statistic of a few people shows their values, and a party can choose its ids so that only one is shared.
    """
    checker = me.data.output_checker
    rows = alignment.rows.array
    if checker is None or len(rows) != alignment.common:  # a party without its rows cannot train anyway
        return

    # With duplicates = "guest", several aligned rows have one id.
    id_digests = await me.compute(hash_ids, me.data.train.ids[rows], how.key)
    first_rows = await me.compute(deduplicate, id_digests, "first")
    if len(first_rows) < checker.min_rows:
        raise QuorumNotReached(
            f"the sites have fewer ids in common than [policy] min_rows = {checker.min_rows} allows",
            party=me.name,
            remedy="check that all sites use the same kind of id, or train on more people",
        )


def _check_table(me: Party, examples: Examples, *, is_training: bool, allows_host_labels: bool) -> None:
    """Check that this party's table fits its role."""
    guest = me.roster["guest"][0]
    is_guest = me.name == guest
    if is_training:
        if "model" in me.inputs:
            raise ConfigError(
                "[inputs] model: vertical training has no warm start, and would ignore the model; remove it"
            )
        if is_guest and not examples.labelled:
            raise DataError(f"the guest '{me.name}' has no labels; name their column, as in target=default")
        if not is_guest and examples.labelled and not allows_host_labels:
            raise DataError(f"'{me.name}' has labels, but only the guest '{guest}' may; remove target=")
        if not is_guest and examples.weights is not None:
            raise DataError(
                f"'{me.name}' has row weights, but only the guest's apply; move weight= to the guest's source"
            )

    if not is_guest and 0 in examples.x.shape[1:]:
        raise DataError(f"the table of '{me.name}' has ids but no features; remove '{me.name}' from the run")


def _check_table_unchanged(me: Party) -> None:
    """Check that a resumed training reads its table as it did before, if its checkpoint records the schema."""
    # A protocol saves either the party's own state, or a record that holds it as `own`.
    party_state = getattr(me.saved, "own", me.saved)
    trained_on = getattr(party_state, "trained_on", None)
    if trained_on is not None:
        trained_on.check_resumable(me)
