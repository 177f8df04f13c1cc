"""The settings in effect of a node or hub, for ``hansa doctor --settings``.

People paste this output into requests for help. So a value is masked wherever Hansa cannot tell that it holds no credential.
"""

from __future__ import annotations

import tomllib
from collections.abc import Mapping
from dataclasses import is_dataclass
from pathlib import Path
from typing import Any, Final, final, get_args

import tomlkit

from hansa.config import schema, units
from hansa.config.connection_strings import redact
from hansa.config.source_strings import Source
from hansa.config.toml import inline, read_toml_text
from hansa.data.site.binding import Binding
from hansa.deployment.machine.settings import find_overrides, load_hub, load_node, read_tables
from hansa.deployment.process.address import Address, TunnelUrl
from hansa.errors import ConfigError, hide_url_secrets

_MASK: Final = "***"
_SECRET_URLS: Final = ("proxy", "otlp_endpoint", "store.url", "notifications.url", "witnesses.keys")
"""The settings with URLs of which any part may be a credential."""
_UNITS: Final = {schema.Text(units.in_bytes): units.BYTES, schema.Text(units.in_seconds): units.SECONDS}


@final
class EffectiveSettings:
    """The settings with which the node or hub in a home would start in this environment.

    Attributes:
        file: the home's settings file.
        origins: the name of the file or variable that gives a setting, by its dotted path. All others have their default.

    Raises:
        ConfigError: the home has no settings file, or an invalid one.
    """

    def __init__(self, home: Path) -> None:
        is_hub = (home / "hub.toml").exists()
        self.file = home / ("hub.toml" if is_hub else "node.toml")
        if not self.file.exists():
            raise ConfigError(f"{home} has no node.toml or hub.toml; name the home of a node or hub with --home")

        settings = load_hub(self.file) if is_hub else load_node(self.file)
        self.origins = find_overrides(type(settings), self.file)
        written = read_tables(type(settings), read_toml_text(self.file), self.file)
        self._document = self._make_table(settings, written, "")

    @property
    def values(self) -> dict[str, Any]:
        """The settings as nested plain data, without those that are unset."""
        return tomllib.loads(self.to_toml())

    def to_toml(self) -> str:
        """Return the settings as TOML, with a comment on each that the file or a variable gives."""
        document = tomlkit.document()
        document.update(self._document)
        header = f"# The settings in effect. Unmarked ones have their default, and {_MASK} hides what may be a secret."
        return f"{header}\n\n{tomlkit.dumps(document)}".rstrip()

    def _make_table(self, settings: Any, written: Mapping[str, Any], prefix: str) -> dict[str, Any]:
        """Return the TOML items of a dataclass of settings, given its table in the file and the start of their paths."""
        kind: type = type(settings)

        values: dict[str, Any] = {}
        tables: dict[str, Any] = {}
        for field in schema.list_setting_fields(kind):
            name = field.name
            path = prefix + name
            value = getattr(settings, field.name)
            plain = write_setting(schema.resolve_hints(kind)[field.name], value)

            if isinstance(settings, Binding) and isinstance(value, Mapping):
                plain = written.get(name, {})  # a binding copies its other settings into its options

            if is_dataclass(value) and isinstance(plain, dict) and name != "partition":
                tables[name] = self._make_table(value, written.get(name, {}), f"{path}.")
            elif path in ("data", "programs"):
                tables[name] = {
                    key: self._make_table(entry, written[name][key], f"{path}.{key}.") for key, entry in value.items()
                }
            elif path == "policy.rules":
                tables[name] = [
                    self._make_table(rule, written[name][index], f"{path}[{index}].")
                    for index, rule in enumerate(value)
                ]
            elif plain is not None:
                values[name] = self._make_item(_mask(settings, path, plain), path, name in written)

        return values | {name: table for name, table in tables.items() if table}

    def _make_item(self, value: Any, path: str, is_written: bool) -> Any:
        """Return a value as a TOML item, and record its origin."""
        if is_written:
            self.origins.setdefault(path, self.file.name)

        item = tomlkit.value(inline(value))
        if path in self.origins:
            item.comment(f"set by {self.origins[path]}")
        return item


def write_setting(hint: Any, value: Any) -> Any:
    """Return a value of the type ``hint`` as an owner would write it: an address as text, and a size or time with its unit."""
    for marker, sizes in _UNITS.items():
        if marker in get_args(hint) and value:
            whole_units = [unit for unit, size in sizes.items() if value % size == 0]
            if whole_units:
                unit = max(whole_units, key=sizes.__getitem__)
                return f"{int(value // sizes[unit])}{unit}"

    if isinstance(value, tuple):
        return [write_setting(Any, item) for item in value]
    if isinstance(value, Address | TunnelUrl):
        return str(value)
    if value is None and any(isinstance(marker, schema.Text) for marker in get_args(hint)):
        return ""  # the spelling of no address
    return schema.write(value)


def _mask(settings: Any, path: str, value: Any) -> Any:
    """Return the plain value of one of a table's settings, without what may be a secret."""
    name = path.rpartition(".")[2]
    if path in _SECRET_URLS and value:
        return _MASK
    if name in ("command", "cancel", "program") and len(value) > 1:
        return [value[0], _MASK]

    # Hansa knows the options of a table. Those of other sources may go to the site's own code.
    if name == "environment" or (name == "options" and not settings.parsed_source.is_table):
        return dict.fromkeys(value, _MASK)
    if name in ("source", "train", "public") and "?" in value:
        source = Source.parse_argument(redact(value))
        if not source.is_table:
            value = source.rewrite_query(_MASK)

    return _mask_passwords(value)


def _mask_passwords(value: Any) -> Any:
    """Mask the credentials of every URL and connection string in plain data."""
    if isinstance(value, dict):
        return {key: _MASK if key == "password" else _mask_passwords(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_mask_passwords(item) for item in value]
    if value is None or isinstance(value, int | float):
        return value
    return hide_url_secrets(redact(str(value)))
