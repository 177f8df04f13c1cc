"""Flower's messages and records under their current names, whichever version of flwr is installed.

flwr has had three generations of them. Version 1.17 introduced the current names. From 1.8 on, the same classes existed
as ``RecordSet``, ``ParametersRecord`` and so on, and are extended here by the few members that Hansa uses. Before that,
flwr had only the ``Client`` API, and :mod:`~hansa.client.flower_api.stand_ins` supplies the rest.

Importing this package imports flwr, so other modules do that only where the user's code is about to run.
"""

from __future__ import annotations

import functools
import inspect
import time
from collections.abc import Collection, Mapping
from itertools import chain
from typing import Any, Final

import flwr

from hansa.client.flower_api import stand_ins
from hansa.client.flower_versions import parse_version

VERSION: Final = parse_version(flwr.__version__)
_HAS_CURRENT_NAMES: Final = VERSION >= (1, 17)
_DEFAULT_TTL: Final = 43200.0
_RECORD_KINDS: Final = {
    "array_records": "parameters_records",
    "metric_records": "metrics_records",
    "config_records": "configs_records",
}

_source: Any = stand_ins
if VERSION >= (1, 8):
    _source = flwr.app if VERSION >= (1, 21) else flwr.common

Array = _source.Array
Error = _source.Error
ArrayRecord = _source.ArrayRecord if _HAS_CURRENT_NAMES else _source.ParametersRecord
MetricRecord = _source.MetricRecord if _HAS_CURRENT_NAMES else _source.MetricsRecord
ConfigRecord = _source.ConfigRecord if _HAS_CURRENT_NAMES else _source.ConfigsRecord
RecordDict = _source.RecordDict if _HAS_CURRENT_NAMES else _source.RecordSet


def make_array(dtype: str, shape: Collection[int], stype: str, data: bytes) -> Any:
    """Return an ``Array`` of serialized data."""
    return Array(dtype, tuple(shape) if VERSION >= (1, 19) else list(shape), stype, data)


def make_records(records: Mapping[str, Any]) -> Any:
    """Return a ``RecordDict`` of these records."""
    content = RecordDict()
    for name, record in records.items():
        content[name] = record
    return content


def make_context(run_id: int, node_id: int, node_config: Any, state: Any, run_config: Any) -> Any:
    """Return a ``Context``."""
    fields = {"run_id": run_id, "node_id": node_id, "node_config": node_config, "run_config": run_config}
    return _construct(_source.Context, state=state, **fields)


def make_message(content: Any, **metadata: Any) -> Any:
    """Return a message with records or an ``Error``, and with the given fields of its ``Metadata``."""
    fields = {"message_id": "", "reply_to_message_id": "", "created_at": time.time(), **metadata}
    fields["ttl"] = fields.get("ttl") or _DEFAULT_TTL
    if not _HAS_CURRENT_NAMES:
        fields["reply_to_message"] = fields["reply_to_message_id"]

    body = {"error": content} if isinstance(content, Error) else {"content": content}
    return _source.Message(metadata=_construct(_source.Metadata, **fields), **body)


def make_reply(content: Any, message: Any) -> Any:
    """Return the reply to a message, with records or an ``Error``."""
    sent = message.metadata
    return make_message(
        content,
        run_id=sent.run_id,
        src_node_id=sent.dst_node_id,
        dst_node_id=sent.src_node_id,
        reply_to_message_id=sent.message_id,
        group_id=sent.group_id,
        message_type=sent.message_type,
    )


def is_message(value: Any) -> bool:
    """Return whether a value is a ``Message``."""
    return isinstance(value, _source.Message)


def _construct(kind: Any, **fields: Any) -> Any:
    """Call a class with the fields that it has in this version, and set the others as plain attributes."""
    known = _list_parameters(kind)
    instance = kind(**{name: value for name, value in fields.items() if name in known})
    vars(instance).update({name: value for name, value in fields.items() if name not in known})
    return instance


@functools.cache
def _list_parameters(kind: Any) -> Collection[str]:
    return frozenset(inspect.signature(kind).parameters)


def _extend_record_set() -> None:
    """Give ``RecordSet`` the members of ``RecordDict`` that Hansa uses."""

    def list_items(records: Any) -> list[tuple[str, Any]]:
        return list(chain.from_iterable(getattr(records, kind).items() for kind in _RECORD_KINDS))

    def store(records: Any, name: str, record: Any) -> None:
        for kind, record_type in zip(_RECORD_KINDS, (ArrayRecord, MetricRecord, ConfigRecord), strict=True):
            if isinstance(record, record_type):
                getattr(records, kind)[name] = record

    for current, former in _RECORD_KINDS.items():
        setattr(RecordDict, current, property(lambda records, former=former: getattr(records, former)))  # type: ignore[misc]
    RecordDict.items = list_items
    RecordDict.__setitem__ = store
    RecordDict.__contains__ = lambda records, name: name in dict(list_items(records))


if not _HAS_CURRENT_NAMES:
    _extend_record_set()
