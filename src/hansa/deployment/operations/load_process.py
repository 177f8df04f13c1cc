"""The subprocess that answers one check of :mod:`hansa.deployment.operations.load_checks`.

It reads one JSON request from its standard input, and prints a ``LoadResult`` as its last line.
"""

from __future__ import annotations

import importlib
import json
import os
import sys
from collections.abc import Mapping
from typing import Any

from hansa._start_method import forking_by_default
from hansa.config import registry
from hansa.core.examples import LocalData, Shard
from hansa.core.plurals import format_count
from hansa.core.table.table import LinkedTable
from hansa.data.lazy.text_persons import guess_person_field
from hansa.data.lazy.text_source import open_records
from hansa.data.readers.csv import CsvDialect
from hansa.data.readers.detection.identifiers import describe_identifiers, find_named_person_key
from hansa.data.site.binding import Binding
from hansa.data.site.request import DataRequest
from hansa.deployment.operations.load_checks import LoadResult
from hansa.deployment.worker.data import binding, loading
from hansa.deployment.worker.data.read_warnings import collect_warnings
from hansa.deployment.worker.review.mapping_check import Finding, check_mapping
from hansa.errors import HansaError, join_names, nearest


def _failure(text: str) -> LoadResult:
    return LoadResult(failed=True, text=text)


def _success(text: str) -> LoadResult:
    return LoadResult(failed=False, text=text)


def _load(table: Mapping[str, Any], is_node: bool) -> LoadResult:
    """Load a data binding, and count its examples."""
    try:
        bound = binding.read(table)
        if is_node and _leaves_target_to_plans(bound):
            return _describe_table(loading.load(bound, is_node, DataRequest(form="table")))

        shard = loading.load(bound, is_node, DataRequest(lazy="unless in memory"))
        if isinstance(shard.train, LocalData):
            return _describe_lazy(shard)
    except HansaError as error:
        return _failure(_to_one_line(error))

    train = shard.train
    test = shard.test
    examples = train if len(train) else test
    if not len(examples):
        return _failure("no examples; check the file and the test fraction")

    shape = "x".join(str(size) for size in examples.x.shape[1:]) or "1"
    features = "1 feature" if shape == "1" else f"{shape} features"
    return _success(f"{len(train):,} training and {format_count(len(test), 'test example')} of {features}")


def _inspect_tables(table: Mapping[str, Any]) -> list[Finding]:
    """Warn if a node's binding offers a likely identifier, and check its linked tables, which loading does not read."""
    try:
        bound = binding.read(table)
        if not bound.parsed_source.is_table:
            return []
        offered = loading.load(bound, True, DataRequest(form="table")).table
    except HansaError:
        return []  # loading has reported it

    warning = "" if offered is None else describe_identifiers(offered)
    findings: list[Finding] = [("warning", warning)] if warning else []
    if offered is not None:
        findings += [finding for name, linked in offered.linked.items() for finding in _check_linked(name, linked)]
    return findings


def _find_person(table: Mapping[str, Any]) -> LoadResult:
    try:
        bound = binding.read(table)
        source = bound.parsed_source
        if source.scheme == "text":
            file_format = bound.source_options.get("format", "")
            return _success(guess_person_field([open_records(source.location, file_format, CsvDialect())]))

        offered = loading.load(bound, True, DataRequest(form="table")).table
    except HansaError as error:
        return _failure(_to_one_line(error))

    return _success("" if offered is None else find_named_person_key(offered))


def _check_linked(name: str, linked: LinkedTable) -> list[Finding]:
    try:
        with collect_warnings() as warnings:
            rows = linked.read(None)
            identifiers = describe_identifiers(rows)
    except HansaError as error:
        return [("problem", _to_one_line(error))]

    if identifiers:
        warnings.append(f"in the linked table '{name}', {identifiers}")
    description = f"the linked table '{name}' has {format_count(len(rows), 'row')} of {join_names(rows.names)}"
    findings: list[Finding] = [("ok", description)]
    findings += [("warning", warning) for warning in warnings]
    return findings


def _leaves_target_to_plans(bound: Binding) -> bool:
    """Return whether a binding is a horizontal table without a target, which a plan must then name to train."""
    source = bound.parsed_source
    has_builtin_target = source.scheme == "libsvm"
    has_role = bound.target or bound.source_options.get("ids")
    return source.is_table and not has_builtin_target and not has_role


def _describe_table(shard: Shard) -> LoadResult:
    table = shard.table
    assert table is not None
    return _success(
        f"{format_count(len(table), 'row')} of {format_count(len(table.names), 'column')}; it names no target, so it serves queries, and plans that"
        " set their own target"
    )


def _check_mapping(table: Mapping[str, Any], codebook: Mapping[str, Any]) -> LoadResult:
    try:
        findings = check_mapping(binding.read(table), codebook)
    except HansaError as error:
        return _failure(_to_one_line(error))

    has_problem = any(verdict == "problem" for verdict, _ in findings)
    return LoadResult(failed=has_problem, text="", findings=findings)


def _check_published_names(table: Mapping[str, Any]) -> LoadResult:
    from hansa.deployment.worker.review.table_schema import explain_unconfirmed

    try:
        explanation = explain_unconfirmed(binding.read(table))
    except HansaError as error:
        return _failure(f"it is published without columns: {_to_one_line(error)}")
    return LoadResult(failed=bool(explanation), text=explanation)


def _describe_lazy(shard: Shard) -> LoadResult:
    """Count lazy data, and read the first item of each split."""
    counts = []
    for split, data in (("training", shard.train), ("test", shard.test)):
        if not isinstance(data, LocalData):
            continue

        if not data.has_loader:
            path = data.options.get("path", "")
            if os.path.isabs(path) and not os.path.exists(path):
                return _failure(f"{path} does not exist")
            return _success("options for your own program, which reads the data itself")

        try:
            with forking_by_default():
                next(iter(data.open()), None)
        except Exception as error:  # the user's loader may raise anything
            return _failure(f"reading {split} data raised {type(error).__name__}: {error}")

        counts.append(f"{len(data):,} {split}" if data.has_size else f"a stream of {split}")

    is_empty = len(shard.train) + len(shard.test) == 0
    classes = f" of {len(shard.classes)} classes" if shard.classes else ""
    return LoadResult(failed=is_empty, text=f"{' and '.join(counts)} examples{classes}, read lazily")


def _import(reference: str, folder: str | None) -> LoadResult:
    """Import an object and report its source file, or locate a pretrained model."""
    if reference.startswith(registry.PRETRAINED):
        try:
            from hansa.learners import LoRA

            return _success(f"found, a model of kind {LoRA(base=reference).kind()}")
        except HansaError as error:
            return _failure(_to_one_line(error))

    if folder is not None:
        sys.path.append(folder)

    module_name, _, name = reference.partition(":")
    try:
        module = importlib.import_module(module_name)
    except Exception as error:
        reason = f"{type(error).__name__}: {_to_one_line(error)}"
        return _failure(f"its module cannot be imported: {reason}; install it, or correct the name")

    if name not in vars(module):
        return _failure(f"{module_name} has no such name; {nearest(name, vars(module))}")
    return _success(f"imported from {module.__file__ or 'Python itself'}")


def _to_one_line(error: Exception) -> str:
    return " ".join(str(error).split())


def _main() -> None:
    """Answer the request of :func:`_run_in_subprocess` on the standard input."""
    request = json.load(sys.stdin)
    if "code" in request:
        result = _import(request["code"], request["folder"])
    elif "published" in request:
        result = _check_published_names(request["published"])
    elif "person_of" in request:
        result = _find_person(request["person_of"])
    elif "mapped" in request:
        result = _check_mapping(request["mapped"], request["codebook"])
    else:
        result = _load(request["binding"], request["is_node"])
        if request["is_node"]:
            result = result._replace(findings=_inspect_tables(request["binding"]))
    print(json.dumps(result._asdict()))  # noqa: T201


if __name__ == "__main__":
    _main()
