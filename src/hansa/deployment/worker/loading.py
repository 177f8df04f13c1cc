"""The data that a party's program gets when a run starts."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from msgspec import structs

from hansa.config.source_strings import TABLE_SCHEMES
from hansa.core.examples import Examples, Shard, make_empty_like
from hansa.data import FederatedData
from hansa.data.forms import Form, Tables, convert_form
from hansa.data.neighbours import find_dependence, require_independent_clients, split_for_unit
from hansa.data.sources import load_one
from hansa.deployment.worker import signatures
from hansa.deployment.worker.binding import (
    DP_UNIT,
    FORM,
    LAZY_FORM,
    SCREEN,
    SPLIT_SECRET,
    Binding,
    read_serialized,
)
from hansa.deployment.worker.source_reading import get_own_shard, get_party_index, load_partitioned


def load_serialized(table: Mapping[str, Any], many: bool) -> Shard:
    """Like :func:`load`, for a serialized binding that may hold the entries of a machine."""
    unit = table.get(DP_UNIT, "")
    secret = bytes.fromhex(table.get(SPLIT_SECRET, ""))

    return load(
        read_serialized(table),
        many,
        unit=unit,
        secret=secret,
        screen=table.get(SCREEN, ""),
        lazy=table.get(LAZY_FORM, ""),
        form=table.get(FORM, "features"),
        entries=table,
    )


def load(
    binding: Binding,
    many: bool,
    *,
    unit: str = "",
    secret: bytes = b"",
    screen: str = "",
    lazy: str = "",
    form: Form = "features",
    entries: Mapping[str, Any] = {},
) -> Shard:
    """Return the data for a party's program.

    *Guarantees*: without a partition, the result is the split of ``IID()`` with one party. With one, a party that
    owns data gets the rows of its shard in a simulation, in the same order. Another role gets the data that it has in a
    simulation.

    Args:
        binding: a binding with absolute paths, see :func:`resolve_paths`.
        many: whether the role owns the data. Otherwise the party trains only on ``train``, and its test set is the
            source's own, or else the test rows of all parties.
        unit, secret: as for :func:`hansa.data.split_for_unit`. With a partition, all machines must compute the same
            split, so the secret is not used.
        screen: the DP unit for which invalid rows of the party's own table are skipped; empty rejects them.
        lazy, form: as :data:`LAZY_FORM` and :data:`FORM`.
        entries: those of :mod:`hansa.deployment.worker.signatures`, if any.

    Raises:
        DataError: the data cannot be used; the message is one line.
        MissingExtra: the source needs a library that is not installed.

    >>> shard = load(Binding("sklearn:iris"), many=True)
    >>> len(shard.train), len(shard.test), len(load(Binding("sklearn:iris"), many=False).train)
    (120, 30, 0)
    """
    owns_data = many
    federated = load_partitioned(binding, screen=screen if owns_data else "", lazy=lazy, form=form)

    # A query reads all rows of a table, so data that has tables needs no split. Any other form is produced after the
    # split; converting a second time changes nothing.
    if form == "table":
        federated = convert_form(federated, form)
    if not isinstance(federated, Tables):
        federated = _split_for_dp(federated, binding, owns_data, unit, secret)
    federated = signatures.align_to_earlier(convert_form(federated, form), entries)

    if owns_data:
        shard = get_own_shard(binding, federated)
        party = federated.names[get_party_index(binding, federated)]
        signatures.record(federated, party, entries)
    else:
        shard = _build_server_shard(binding, federated)

    if binding.public:
        return structs.replace(shard, public=_load_public(binding))
    return shard


def _split_for_dp(data: FederatedData, binding: Binding, owns_data: bool, unit: str, secret: bytes) -> FederatedData:
    """Return the data with the train/test split that the DP ``unit`` needs; see :func:`hansa.data.split_for_unit`."""
    if binding.partition is None:
        return split_for_unit(data, unit, secret=secret) if owns_data else data

    # All machines split the same source, and must agree on the result, so none uses its secret.
    if unit == "client":
        require_independent_clients(find_dependence(data, unit))
    return split_for_unit(data, unit)


def _build_server_shard(binding: Binding, data: FederatedData) -> Shard:
    """Return the data of a role that owns none: the central test set, and the binding's ``train`` source if it has one."""
    central = data.central_test
    train = load_one(binding.train).all_rows if binding.train else make_empty_like(central)
    return Shard(train, central, data.features)


def _load_public(binding: Binding) -> Examples:
    """Load the public data set that all machines hold."""
    scheme, _, _ = binding.source.partition(":")
    public_scheme, _, _ = binding.public.partition(":")
    is_same_table_format = public_scheme == scheme and scheme in TABLE_SCHEMES
    options = binding.options if is_same_table_format else {}
    return load_one(binding.public, **options).all_rows


def population(binding: Binding) -> tuple[FederatedData, str]:
    """Return the source's partitioned data, and this party's name in it (empty if it is the only party).

    Raises:
        DataError: the data cannot be used; the message is one line.
    """
    federated = load_partitioned(binding)
    if len(federated) <= 1:
        return federated, ""
    return federated, federated.names[get_party_index(binding, federated)]
