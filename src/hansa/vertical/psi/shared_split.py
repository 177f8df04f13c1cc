"""The last step of the alignment: the parties confirm that they have the same rows, and agree on the test rows.

    host -> guest   the digest of the aligned ids, and the host's test rows if its source has ``split_by`` or ``person``
    guest -> host   the same digest, and the test rows unless they are the last rows of the shared order

The guest decides, because only it has the labels for a stratified split, and the record of the rows that a feature
selection saw. The training and test rows each keep the shared pseudorandom order, so their order reveals nothing.
"""

from __future__ import annotations

import math
import warnings
from typing import Final

import numpy as np
from msgspec import UNSET, structs

from hansa.core.message import Message
from hansa.core.party import Party, broadcast
from hansa.core.patterns.progress import add_notes
from hansa.core.protocol import OBSERVER, Progress, sent_by
from hansa.core.round_notes import RoundNote
from hansa.core.row_keys import derive_test_key, hold_out_by_key
from hansa.core.tensor import Array, Tensor
from hansa.errors import ConfigError, DataError, MessageError
from hansa.vertical.engine.aligned_rows import Alignment
from hansa.vertical.engine.receive import expect
from hansa.vertical.engine.row_keys import find_row_keys
from hansa.vertical.engine.split import (
    Split,
    choose_at_random,
    choose_by_source,
    choose_persons,
    choose_stratified,
    find_repeated_persons,
)
from hansa.vertical.engine.training_schema import get_selection

_MAX_DEVIATIONS: Final = 4
HELD_OUT: Final = "which rows are held out, which can reveal the latest rows, the rows of one group or person, and the classes' shares"
"""How an owner's review names the messages with which the parties agree on their test and validation rows."""


class SameRows(Message, frozen=True):
    """A digest of the sender's aligned ids in their order; see :attr:`Alignment.order`."""

    tag = "hansa.same-rows/1"
    discloses = "a digest of the intersection, which the receiver already knows"
    content_kind = "control"

    order: bytes


class SplitRows(SameRows, frozen=True):
    """Like :class:`SameRows`, with a mask of the test rows in the shared order."""

    tag = "hansa.split-rows/1"
    discloses = (
        "which aligned rows are held out: with split_by, the latest rows or whole groups; with stratify, rows that have"
        " the class shares of the intersection; with person, whole persons, also as a host's proposal"
    )
    plain_contents = (HELD_OUT,)

    is_test: Tensor


class PersonRows(SplitRows, frozen=True):
    """A host's test rows that keep its persons together. They apply unless another party has chosen the test rows."""

    tag = "hansa.person-rows/1"
    discloses = SplitRows.discloses
    plain_contents = (HELD_OUT,)


GUEST: Final = sent_by("host", kinds=(SameRows, SplitRows, PersonRows))
"""The messages that the guest receives in this module."""
HOST: Final = sent_by("guest", kinds=(SameRows, SplitRows))
"""The messages that a host receives in this module."""


async def confirm_same_rows(me: Party, alignment: Alignment, deadline: float) -> Alignment:
    """Confirm that all parties have the same aligned rows, and return the alignment without any split.

    Raises:
        DataError: another party has a different alignment.
    """
    guest = me.roster["guest"][0]
    peers = me.roster["host"] if me.name == guest else [guest]
    await broadcast(me, peers, SameRows(alignment.order))
    for peer in peers:
        await _receive_test_rows(me, peer, alignment, deadline)

    return structs.replace(alignment, is_test=None, split=None, is_validation=UNSET)


async def agree_on_split(
    me: Party,
    alignment: Alignment,
    split: Split | None,
    *,
    test: float | None,
    min_rows: int,
    deadline: float,
    by_key: bool = False,
) -> Alignment:
    """Confirm that all parties have the same aligned rows, and return the alignment with its test rows.

    Args:
        me: the guest or a host.
        alignment: the party's PSI result.
        split: the plan's ``align.split``; None takes the split of the earlier runs that the plan names.
        test: the protocol's own fraction of test rows; None if it holds out rows only where a split is asked for.
        min_rows: the plan's ``min_intersection``.
        deadline: the timeout for each message, in seconds.
        by_key: whether the rows' keys choose a split that is neither stratified nor a fold.

    Raises:
        ConfigError: the plan's feature selection has seen the test rows, or the settings contradict a ``split_by``.
        DataError: another party has a different alignment or other test rows, or too few training rows remain.
    """
    requested = split or _find_inherited_split(me, alignment)
    settings = (requested or Split()).with_fraction(test)
    if settings.folds is not None and settings.folds > alignment.common:
        raise DataError(f"Split.folds = {settings.folds} exceeds the {alignment.common} aligned rows; use fewer folds")

    by_key = by_key and settings.folds is None and not settings.stratify
    table = me.data.dataset
    is_test = None
    if table is not None and by_key and table.split_by.startswith("group:"):
        is_test = _choose_by_keys(me, alignment, settings)
    elif table is not None and table.split_by != "random":
        is_test = choose_by_source(settings, table, alignment.rows.array)

    holds_out_rows = (test is not None or requested is not None) and settings.test > 0
    persons = find_repeated_persons(table, alignment.rows.array) if holds_out_rows else None
    by_person = None
    if persons is not None:
        by_person = _choose_by_keys(me, alignment, settings) if by_key else choose_persons(settings, persons)

    guest = me.roster["guest"][0]
    if me.name == guest:
        is_test, by_person = await _merge_with_hosts(me, alignment, is_test, by_person, deadline)
        if is_test is None and by_person is not None:
            is_test = by_person
            if settings.stratify:
                await _warn(me, "Split.stratify has no effect, because the split keeps each person's rows together")

        is_users_choice = is_test is not None or requested is not None
        if is_test is None and by_key and holds_out_rows:
            is_test = _choose_by_keys(me, alignment, settings)
        if is_test is None and requested is not None:
            is_test = _choose_by_settings(me, alignment, settings)
        if test is not None:
            is_test = await _exclude_seen_rows(me, alignment, settings, is_test, is_users_choice=is_users_choice)
        await broadcast(me, me.roster["host"], _describe_rows(alignment, is_test))
    else:
        if by_person is None:
            await me.send(guest, _describe_rows(alignment, is_test))
        else:
            await me.send(guest, PersonRows(alignment.order, Tensor(by_person)))

        decision = await _receive_test_rows(me, guest, alignment, deadline)
        is_test = None if decision is None else decision.is_test.array

    if is_test is None:
        return structs.replace(alignment, is_test=None, split=None, is_validation=UNSET)

    if persons is not None and np.isin(persons[is_test], persons[~is_test]).any():
        warnings.warn(
            f"another site has chosen the test rows, and some persons of '{me.name}' have training rows too, so the test"
            " metrics may be too good; to avoid that, set split_by=group:COLUMN at this site only",
            stacklevel=2,
        )

    _check_training_size(is_test, settings, min_rows, by_key=by_key)
    return structs.replace(alignment, is_test=Tensor(is_test), split=settings.to_record(), is_validation=UNSET)


def _find_inherited_split(me: Party, alignment: Alignment) -> Split | None:
    """Return the split of the feature selection that the plan names, or else that of its earlier alignment."""
    selection = get_selection(me)
    record = alignment.split
    if selection is not None and selection.split is not None:
        record = selection.split
    return None if record is None else Split.from_record(record)


def _describe_rows(alignment: Alignment, is_test: Array | None) -> SameRows:
    """Return the message for a party's aligned rows, with the mask of the test rows if it has one."""
    return SameRows(alignment.order) if is_test is None else SplitRows(alignment.order, Tensor(is_test))


async def _receive_test_rows(me: Party, peer: str, alignment: Alignment, deadline: float) -> SplitRows | None:
    """Check that a peer has the same aligned rows, and return its message if that has a mask of the test rows."""
    _, message = await expect(me, SameRows, [peer], deadline)
    if message.order != alignment.order:
        raise DataError(
            f"alignment mismatch between '{me.name}' and '{peer}': use the same earlier run for both, "
            "or find out which of them ran PSI on different rows"
        )
    if not isinstance(message, SplitRows):
        return None

    is_test = message.is_test.array
    if is_test.dtype != np.bool_ or is_test.shape != (alignment.common,):
        raise MessageError(f"malformed split from '{peer}': expected one boolean for each of {alignment.common} rows")
    return message


async def _merge_with_hosts(
    me: Party, alignment: Alignment, is_test: Array | None, by_person: Array | None, deadline: float
) -> tuple[Array | None, Array | None]:
    """Return the test rows that any party's ``split_by`` chose, and those of the first party with repeated persons.

    ``is_test`` and ``by_person`` are the guest's own. Each result is None if no party has such rows.
    """
    chooser = me.name
    for host in me.roster["host"]:
        message = await _receive_test_rows(me, host, alignment, deadline)
        if message is None:
            continue

        is_test_at_host = message.is_test.array
        if isinstance(message, PersonRows):
            if by_person is None:
                by_person = is_test_at_host
            continue

        if is_test is not None and not np.array_equal(is_test, is_test_at_host):
            raise DataError(
                f"the options split_by= of '{chooser}' and '{host}' hold out different rows; set it at one site only"
            )

        is_test = is_test_at_host
        chooser = host

    return is_test, by_person


def _choose_by_keys(me: Party, alignment: Alignment, split: Split) -> Array:
    """Return the mask of the test rows that this party's groups, persons or IDs select."""
    return hold_out_by_key(find_row_keys(me.data, alignment.rows.array), split.test, derive_test_key(split.seed))


def _choose_by_settings(me: Party, alignment: Alignment, split: Split) -> Array:
    """Return the guest's mask of the test rows where no source has ``split_by``."""
    if not split.stratify:
        return choose_at_random(split, alignment.common)

    table = me.data.train
    if not table.labelled:
        raise DataError(f"Split.stratify needs the labels of '{me.name}'; name their column, as in target=default")
    return choose_stratified(split, table.y[alignment.rows.array], alignment.ids)


async def _exclude_seen_rows(
    me: Party, alignment: Alignment, split: Split, is_test: Array | None, *, is_users_choice: bool
) -> Array | None:
    """Return test rows on which the plan's feature selection was not fitted.

    ``is_test`` is None for the last rows of the shared order. Default test rows may have changed since the selection, with the
    intersection, the fraction or the ``split_key``, and the rows that it saw then become training rows. A split that the user chose is
    never changed.

    Raises:
        ConfigError: the selection saw test rows of a chosen split, or all test rows.
    """
    selection = get_selection(me)
    planned = choose_at_random(split, alignment.common) if is_test is None else is_test
    if selection is None or not planned.any():
        return is_test
    if selection.seen is None:
        await _warn(
            me,
            "the feature selection was fitted on the test rows too, so the test metrics are too good; run the selection"
            " again",
        )
        return is_test

    was_seen = np.zeros_like(planned)
    was_seen[planned] = selection.has_seen(me.data.train.ids[alignment.rows.array[planned]])
    n_seen = int(was_seen.sum())
    n_test = int(planned.sum())
    if not n_seen:
        return is_test

    # The error and the warning can reach the run's owner, so they count no rows.
    if is_users_choice or n_seen == n_test:
        raise ConfigError(
            "[inputs] columns: the feature selection was fitted on test rows of this training, so the test metrics"
            " would be too good; run the selection again on these tables with the same align.split and split_by=, or"
            " train with test = 0"
        )

    await _warn(
        me,
        "the feature selection was fitted on some test rows of this training, which now become training rows; for a"
        " test set of the full size, run the selection again on these tables with the same align.split.test",
    )
    unseen: Array = planned & ~was_seen
    return unseen


async def _warn(me: Party, text: str) -> None:
    """Warn the guest's owner, and add the same words to the notes of the run."""
    warnings.warn(text, stacklevel=2)
    await me.send(OBSERVER, add_notes(Progress(0, {}), [RoundNote("", text)]))


def _check_training_size(is_test: Array, split: Split, min_rows: int, *, by_key: bool) -> None:
    """Check that a party's own choice of the test rows does not get around ``min_intersection``.

    Raises:
        DataError: there are fewer training rows than that, and fewer than the plan's settings would leave.
    """
    n_train = int((~is_test).sum())
    n_planned = int((~choose_at_random(split, len(is_test))).sum())
    if by_key:  # the number of rows that a hash holds out is binomial
        n_planned -= math.ceil(_MAX_DEVIATIONS * math.sqrt(len(is_test) * split.test * (1 - split.test)))

    required = max(1, min(min_rows, n_planned))
    if n_train < required:
        raise DataError(
            f"the split leaves fewer than {required} training rows; mark more rows for training in the column of"
            " split_by=, or lower PSI.min_intersection"
        )
