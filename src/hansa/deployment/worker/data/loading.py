"""The data that a party's program gets when a run starts."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import numpy as np
from msgspec import structs

from hansa.core.examples import Shard, make_empty_like
from hansa.data import Dataset, FederatedData
from hansa.data.federated import Origin
from hansa.data.forms import convert_form
from hansa.data.signature.rare_levels import RareLevels
from hansa.data.signature.site_schema import omit_levels
from hansa.data.site.binding import Binding
from hansa.data.site.preparation import PreparedSite
from hansa.data.site.request import AS_BOUND, DataRequest
from hansa.data.site.sharing import find_omitted_levels, list_unshared_columns
from hansa.data.train_test_split import count_test_rows
from hansa.deployment.wire.data_shape import shape_of
from hansa.deployment.wire.data_version import DataVersion, VersionCheck
from hansa.deployment.worker.data import fingerprints, output_checks, schema_sharing, server_alignment, signatures
from hansa.deployment.worker.data.binding import REQUEST, SPLIT_SECRET, read_serialized
from hansa.deployment.worker.data.bound_data import read_bound_data
from hansa.deployment.worker.data.table_cache import open_feature_cache, open_table_cache
from hansa.errors import ConfigError, DataError, HansaError


def load_serialized(table: Mapping[str, Any], many: bool) -> Shard:
    """Like :func:`load`, for a serialized binding that may hold the entries of a machine."""
    return load(read_serialized(table), many, table.get(REQUEST, AS_BOUND), entries=table)


def load(binding: Binding, many: bool, request: DataRequest = AS_BOUND, *, entries: Mapping[str, Any] = {}) -> Shard:
    """Return the data for a party's program.

    *Guarantees*: without a partition, the result is the split of ``IID()`` with one party. With one, a party that
    owns data gets the rows of its shard in a simulation, in the same order. Another role gets the data that it has in a
    simulation.

    Args:
        binding: a binding with absolute paths, see :func:`resolve_paths`.
        many: whether the role owns the data. Otherwise the party trains only on ``train``, and its test set is the
            source's own, or else the test rows of all parties.
        request: what the plan asks of the data.
        entries: the version check, :data:`SPLIT_SECRET`, and the entries of :mod:`.signatures`,
            :mod:`.schema_sharing` and :mod:`.server_alignment`, if any.

    Raises:
        DataChangedError: the data is not the one that the run is bound to.
        DataError: the data cannot be used; the message is one line.
        MissingExtra: the source needs a library that is not installed.

    >>> shard = load(Binding("sklearn:iris"), many=True)
    >>> len(shard.train), len(shard.test), len(load(Binding("sklearn:iris"), many=False).train)
    (120, 30, 0)
    """
    owns_data = many
    check = fingerprints.read_check(entries)

    # A server on a node that also holds a client reads the rows as the client does, so that both have one version.
    is_at_data_owner = owns_data or (check is not None and check.shape is not None)
    if not owns_data and binding.partition is None:  # a server's own test set is split neither for DP nor into folds
        request = replace(request, trains=False, dp_unit=request.dp_unit if is_at_data_owner else "")

    secret = bytes.fromhex(entries.get(SPLIT_SECRET, ""))
    bound = read_bound_data(
        binding,
        check,
        request,
        secret=secret,
        cache=open_table_cache(entries),
        feature_cache=open_feature_cache(entries),
    )
    site = bound.site
    federated = site.examples
    if request.form != "table":
        federated = _align(site, bound.version, check, entries, is_at_data_owner)
    if not is_at_data_owner:  # the hub has compared a data owner's shape with the others'
        federated = server_alignment.align_to_parties(federated, entries)

    if owns_data:
        shard = site.get_shard(federated)
        if request.trains:
            shard = structs.replace(shard, unshared_columns=list_unshared_columns(site.binding, site.divided))
        signatures.record(federated, federated.names[site.index], entries)
        if (
            request.trains
            and request.dp_unit == "example"
            and binding.partition is None
            and bound.source_rows is not None
        ):
            shard = _fix_public_size(shard, bound.source_rows, federated.origin.test)
    else:
        shard = _build_server_shard(federated, bound.extras.get("train"))

    if "public" in bound.extras:
        shard = structs.replace(shard, public=server_alignment.align_extra("public", bound.extras["public"], federated))
    return structs.replace(shard, data_version=bound.version)


def load_unchanged(entries: Mapping[str, Any]) -> tuple[Shard, Origin]:
    """Return a data owner's rows as a finished run has split and encoded them, and how they were split.

    Raises:
        DataChangedError: the data is no longer that of the run, even if its binding lets a run continue on other rows.
        DataError: the data cannot be used.
    """
    check = fingerprints.read_check(entries)
    if check is None or check.approved is None:
        raise DataError("the run's dataset is no longer bound, or its version was not recorded")

    binding = read_serialized(entries)
    secret = bytes.fromhex(entries[SPLIT_SECRET])
    bound = read_bound_data(
        binding,
        check,
        entries[REQUEST],
        secret=secret,
        cache=open_table_cache(entries),
        feature_cache=open_feature_cache(entries),
    )
    assert bound.version is not None
    fingerprints.require_approved(check, bound.version, may_change=False)

    federated = _align(bound.site, bound.version, check, entries, is_at_data_owner=True)
    return bound.site.get_shard(federated), federated.origin


def _fix_public_size(shard: Shard, source_rows: int, test_fraction: float) -> Shard:
    """Return a shard whose public number of training examples depends on no value of a row, and not on the plan."""
    (test_rows,) = count_test_rows(np.array([source_rows]), test_fraction).tolist()
    return structs.replace(shard, train=shard.train.with_public_size(source_rows - test_rows))


def _align(
    site: PreparedSite,
    version: DataVersion | None,
    check: VersionCheck | None,
    entries: Mapping[str, Any],
    is_at_data_owner: bool,
) -> FederatedData:
    """Encode the data as the run has so far, and a data owner's by the run's schema.

    Rows that the node has not reviewed must fit that schema too, or if there is none, give the shape that the node reported.
    """
    data = site.examples
    is_reviewed = check is None or version is None or fingerprints.is_approved(check, version)
    rare = find_omitted_levels(site, output_checks.read_min_rows(entries))
    try:
        aligned = signatures.align_to_earlier(data, entries, rare)
        if rare and _has_only_reported_omission(data, check, entries):
            aligned = omit_levels(data, rare)
        if is_at_data_owner:
            aligned = _align_to_schema(aligned, entries, rare, under_dp=bool(site.request.dp_unit))
    except HansaError as error:
        if is_reviewed or check is None or version is None or check.approved is None:
            raise
        raise fingerprints.DataChangedError(str(error), version) from None

    if check is None or version is None or is_reviewed:
        return aligned

    # A vertical prediction encodes the rows as its model says, so it needs only the columns of the plan's definitions.
    if site.request.form == "source":
        if check.shape is not None and site.list_unapplied() != (check.shape.absent or ()):
            raise fingerprints.DataChangedError("it has other columns for the plan's cohort than before", version)
    elif not schema_sharing.applies_to(data, entries):
        fingerprints.require_reported_shape(check, version, shape_of(aligned))
    return aligned


def _has_only_reported_omission(data: FederatedData, check: VersionCheck | None, entries: Mapping[str, Any]) -> bool:
    """Return whether the node reported its shape without the rare levels, and no schema or earlier run removes them."""
    if schema_sharing.applies_to(data, entries) or signatures.has_earlier(entries):
        return False
    return check is not None and check.shape is not None and check.shape.codes != shape_of(data).codes


def _align_to_schema(
    data: FederatedData, entries: Mapping[str, Any], rare: RareLevels, *, under_dp: bool
) -> FederatedData:
    """Encode a data owner's table by the run's schema. A mismatch names only what the schema holds, so it may leave."""
    try:
        return schema_sharing.align_to_run(data, entries, rare, under_dp=under_dp)
    except DataError as error:
        raise ConfigError(f"its table does not fit the run's schema: {error}") from None


def _build_server_shard(data: FederatedData, train_source: Dataset | None) -> Shard:
    """Return the data of a role that owns none: the central test set, and the binding's ``train`` source if it has one."""
    central = data.central_test
    if train_source is None:
        return Shard(make_empty_like(central), central, data.features)
    return Shard(server_alignment.align_extra("train", train_source, data), central, data.features)


def population(table: Mapping[str, Any]) -> tuple[FederatedData, str]:
    """Return a serialized binding's data as a run encoded it, and this party's name in it (empty if it is the only party).

    Raises:
        DataError: the data cannot be used; the message is one line.
    """
    site = read_bound_data(read_serialized(table), request=replace(table[REQUEST], dp_unit="")).site
    federated = signatures.align_to_earlier(convert_form(site.divided, site.request.get_form_of(site.divided)), table)
    return federated, federated.names[site.index] if len(federated) > 1 else ""
