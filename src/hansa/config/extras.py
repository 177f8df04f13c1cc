"""Determine which optional extras a plan or command needs, so that one error can list all missing ones up front."""

from __future__ import annotations

import importlib.util
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from hansa.config import registry
from hansa.config.built_in_entries import COMPONENTS
from hansa.config.source_strings import TABLE_SCHEMES, Source, list_linked_sources
from hansa.config.toml import parse_toml
from hansa.errors import ConfigError, MissingExtra

MODULES: Final[Mapping[str, tuple[str, ...]]] = {
    "site": (
        *("grpc", "prometheus_client", "requests", "h11", "uvicorn", "websockets", "cbor2", "pyrage"),  # deployment
        *("dp_accounting", "gmpy2", "rbcl", "btclib_secp256k1", "zstandard"),  # protocols and stages
        *("scipy", "formulaic", "pandas"),  # analytics
        *("python_calamine", "pyreadstat", "sqlalchemy", "psycopg", "pymysql"),  # readers
        "huggingface_hub",  # pretrained models
        *("obstore", "botocore", "opentelemetry", "starlette", "authlib", "joserfc", "aiohttp", "uvloop"),  # services
    ),
    "torch": ("torch",),
    "lightning": ("torch", "lightning"),
    "lora": ("torch", "transformers", "peft", "trl"),
    "qlora": ("torch", "transformers", "peft", "trl", "bitsandbytes"),
    "backbones": ("torch", "transformers", "pydicom"),
    "timm": ("torch", "transformers", "pydicom", "timm"),
    "jax": ("jax",),
    "keras": ("jax", "keras"),
    "sklearn": ("sklearn",),
    "xgboost": ("xgboost",),
    "lightgbm": ("lightgbm",),
    "hf": ("datasets",),
    "tensorboard": ("tensorboard",),
    "mlflow": ("mlflow",),
    "wandb": ("wandb",),
    "secp256k1": ("btclib_secp256k1", "Crypto", "rlp"),
    "ray": ("ray",),
    "search": ("optuna",),
    "export": ("onnx", "onnxruntime", "onnxscript", "skl2onnx", "skops"),
    "device": ("onnxruntime",),
    "testing": ("hypothesis",),
}
"""The top-level modules that each extra installs. Of several extras with one module, the first is suggested."""


class Need(NamedTuple):
    """A dependency on an extra.

    Args:
        extra: the extra's name.
        modules: the modules actually used, which another extra may also provide; defaults to all of the extra's.
        optional: whether the work may succeed without it. If so, it is reported only alongside a missing required extra.
    """

    extra: str
    modules: tuple[str, ...] = ()
    optional: bool = False

    @property
    def met(self) -> bool:
        """Whether the modules are installed; none is imported."""
        return all(importlib.util.find_spec(name) is not None for name in self.modules or MODULES[self.extra])


def from_site(*modules: str, optional: bool = False) -> Need:
    """Return a dependency on some modules of the extra ``site``, so that an installation with only those works too."""
    return Need("site", modules, optional)


NET: Final = from_site("grpc")
CONSOLE: Final = from_site("starlette", "uvicorn")
GATEWAY: Final = from_site("aiohttp", "uvloop", "joserfc")
BACKBONES: Final = Need("backbones", ("torch", "transformers"))
_ACCOUNTANT: Final = from_site("dp_accounting", optional=True)

_WITHOUT_PSI: Final = ("OnlinePrediction", "PredictionService")
"""The vertical protocols that run no private set intersection."""
_DP_SETTINGS: Final = ("record_level_dp", "dp_sgd")
"""The settings that need the accountant."""


def require(what: str, needs: Iterable[Need]) -> None:
    """Check that all required dependencies in ``needs`` are installed.

    Raises:
        MissingExtra: one is missing. The error lists every missing extra, including optional ones.
    """
    missing = [need for need in needs if not need.met]
    if any(not need.optional for need in missing):
        raise MissingExtra(what, *dict.fromkeys(need.extra for need in missing))


def optional(needs: Iterable[Need]) -> list[Need]:
    """Return copies of ``needs`` marked as optional."""
    return [need._replace(optional=True) for need in needs]


def extra_of(error: BaseException) -> str | None:
    """Return the extra that provides the module named by a ``ModuleNotFoundError``; None for any other error."""
    name = error.name if isinstance(error, ModuleNotFoundError) else None
    return next((extra for extra, modules in MODULES.items() if name in modules), None)


def plan_needs(table: Mapping[str, Any]) -> Iterator[Need]:
    """Yield the dependencies for simulating a plan.

    This works on the raw TOML tables, because the plan cannot be built while a library is missing. Malformed tables are
    skipped; the plan parser reports them.
    """
    protocol = subtable(table, "protocol")
    learner = subtable(table, "learner")
    stages = table.get("aggregation")

    yield from part_needs("learners", learner.get("name"))
    yield from part_needs("protocols", protocol.get("name"))
    for query in _walk_tables([subtable(protocol, "query"), subtable(protocol, "queries")]):
        yield from part_needs("queries", query.get("name"))
    if isinstance(stages, list):
        for stage in stages:
            if isinstance(stage, Mapping):
                yield from part_needs("stages", stage.get("name"))

    # Without the schema, a nested name may also be that of something else.
    for nested in _walk_tables([protocol, learner, stages]):
        name = nested.get("name")
        yield from optional([*part_needs("stages", name), *part_needs("learners", name)])
        if any(nested.get(key) for key in _DP_SETTINGS):
            yield _ACCOUNTANT
        if nested.get("formula"):
            yield from_site("formulaic", optional=True)

    yield from _model_needs(learner)
    yield from _vertical_needs(protocol, subtable(table, "inputs"))
    if table.get("embeddings"):
        yield BACKBONES
    if "privacy" in table:
        yield _ACCOUNTANT

    for source in list_sources(table):
        yield from source_needs(source)


def require_model_libraries(plan: str, machine: str) -> None:
    """Check that this machine can build a plan's LoRA adapters or pretrained model, whose libraries load only then.

    Raises:
        MissingExtra: it cannot. The message names ``machine`` and the extra, but no local path.
    """
    learner = subtable(parse_toml(plan), "learner")
    if learner.get("name") in ("script", "flower"):  # these may run in another Python
        return

    for need in _model_needs(learner):
        if not need.optional and not need.met:
            raise MissingExtra("the plan's model", need.extra, machine=machine)


def require_backbone_libraries(plan: str, machine: str) -> None:
    """Check that this machine can compute a plan's embeddings.

    Raises:
        MissingExtra: it cannot. The message names ``machine`` and the extra, but no local path.
    """
    if parse_toml(plan).get("embeddings") and not BACKBONES.met:
        raise MissingExtra("[embeddings]", BACKBONES.extra, machine=machine)


def _model_needs(learner: Mapping[str, Any]) -> Iterator[Need]:
    """Yield what a learner needs for LoRA adapters or a pretrained model."""
    model = subtable(learner, "model")
    if model.get("name") == "lora":
        yield Need("lora")
        if model.get("quantized"):
            yield Need("qlora", ("bitsandbytes",), optional=True)  # a hub does not quantize
    elif any(str(value).startswith(registry.PRETRAINED) for value in learner.values()):
        yield Need("lora", ("transformers",))


def _vertical_needs(protocol: Mapping[str, Any], inputs: Mapping[str, Any]) -> Iterator[Need]:
    """Yield what a vertical protocol needs; nothing for any other."""
    module, _, class_name = _get_import_path("protocols", protocol.get("name")).partition(":")
    if module != "hansa.vertical":
        return

    yield from_site("gmpy2", optional=True)
    # A plan that takes an earlier run's alignment as input does not intersect again.
    skips_psi = class_name in _WITHOUT_PSI or "alignment" in inputs
    yield from_site("rbcl", optional=skips_psi)


def list_sources(table: Mapping[str, Any]) -> list[Source]:
    """Return the sources in a plan's tables, which need not be valid, and that of each site that has its own path."""
    data = subtable(table, "data")
    simulation = subtable(table, "simulation")
    values = [simulation.get("server"), simulation.get("public")]
    for roles in _walk_tables(data.get("roles")):
        values += roles.values()

    main = Source.parse(str(data.get("source")))
    sources = [main, *(Source.parse(str(value)) for value in values)]
    sources += list_linked_sources(data.get("options"))
    for options in subtable(data, "sites").values():
        sources += list_linked_sources(options)
        if isinstance(options, Mapping) and "path" in options:
            sources.append(main.without_query().with_site_path(options["path"]))
    return sources


def part_needs(group: str, name: object) -> Iterator[Need]:
    """Yield the dependencies of a built-in registry entry; nothing for any other name."""
    import_path = _get_import_path(group, name)
    if not import_path:
        return

    # Importing the entry shows whether a library that its module imports is missing.
    try:
        registry.find(group, str(name))
    except MissingExtra as error:
        yield Need(error.extra)
    except ConfigError:
        return

    for component in COMPONENTS[group].values():
        if component.path == import_path and component.extra:
            yield Need(component.extra, component.imports, component.extra_is_optional)


def source_needs(source: Source) -> Iterator[Need]:
    """Yield what a data source such as ``"excel:rows.xlsx"`` needs."""
    scheme = source.scheme
    location = source.location
    if scheme == "sql" and location.startswith("postgres"):
        yield from_site("psycopg")
    elif scheme == "sql" and "://" in location and not location.startswith("sqlite"):
        yield from_site("sqlalchemy")
    elif source.is_table and TABLE_SCHEMES[scheme].library:
        yield from_site(TABLE_SCHEMES[scheme].library)
    elif scheme == "hf" or (scheme == "sklearn" and location != "digits"):  # Hansa ships the digits itself
        yield Need(scheme)


def tracker_needs(names: Iterable[str]) -> Iterator[Need]:
    """Yield what the trackers of these names need; nothing for an unknown one."""
    for name in names:
        if name == "otel":
            yield from_site("opentelemetry")
        elif name in MODULES:
            yield Need(name)


def subtable(table: Mapping[str, Any], key: str) -> Mapping[str, Any]:
    """Return the TOML table at ``key``. A string is shorthand for ``{"name": string}``; anything else gives an empty table."""
    value = table.get(key)
    if isinstance(value, Mapping):
        return value
    return {"name": value} if isinstance(value, str) else {}


def _get_import_path(group: str, name: object) -> str:
    """Return a built-in entry's ``"module:Class"`` path; empty for any other name."""
    if not isinstance(name, str):
        return ""
    import_path = registry.names(group).get(registry.normalize_name(name), "")
    return import_path if import_path.startswith("hansa.") else ""


def _walk_tables(value: object) -> Iterator[Mapping[str, Any]]:
    """Yield every table in a TOML value, at any depth, including the value itself."""
    if isinstance(value, Mapping):
        yield value
        value = list(value.values())
    if isinstance(value, list):
        for item in value:
            yield from _walk_tables(item)
