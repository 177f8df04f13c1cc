"""Protocols, roles and parties as 0.1.0 declared them.

:func:`adapt_protocol` and :func:`adapt_party` patch today's classes in place, so that a user's subclass from 0.1.0 still
runs. They bridge four differences:

- ``Role.receives`` was a tuple of message classes. Today it also names the roles that may send each class.
- A protocol had no ``terms()``; a node's policy read its settings by name.
- A protocol stated its minimum number of parties in ``needed_parties()``, which is now part of its terms.
- A ``Party`` had no secrets and no signatures.
"""

from __future__ import annotations

import abc
import inspect
from collections.abc import Mapping
from dataclasses import replace
from functools import wraps
from types import MappingProxyType, ModuleType
from typing import Any, Final, NoReturn, final

from hansa._compat.importer import warn_deprecated
from hansa._compat.v0_1 import stages
from hansa._compat.v0_1.renames import Function, add_method, declare_former, on_subclass, resolve
from hansa.core.introspection import get_annotations, get_signature

_ROLE_ORDER: Final = ("program", "receives", "starts", "invitations", "many", "peers", "saves", "continuous")
"""The positional parameters of ``Role`` in 0.1.0."""
_IDENTITY_EFFECTS: Final = ("secret", "sign", "verify")
_FILLS_SENDERS: Final = "fills_senders"
"""The attribute that marks a ``roles`` method as wrapped by :func:`_with_senders_filled`."""
_UNWRAPPED_TERMS: Final = "without_needs"
"""The attribute under which a ``terms`` method from :func:`_with_needs` keeps the method that it wraps."""


@final
class _FromAnyRole(dict[type, tuple[str, ...]]):
    """``Role.receives`` made from a tuple of classes. Its senders are filled in when the protocol's other roles are known."""


def adapt_protocol(module: ModuleType) -> None:
    """Restore ``Role(many=)``, ``needed_parties()``, protocols without ``terms()`` and the former ``Aggregation``."""
    _adapt_role(module.Role)

    # Protocol.terms() stops being abstract.
    protocol = module.Protocol
    _default_terms.__doc__ = protocol.terms.__doc__
    protocol.terms = _default_terms
    abc.update_abstractmethods(protocol)

    add_method(protocol, "needed_parties", _needed_parties, "terms().min_parties and terms().setting")
    default_needed_parties = protocol.needed_parties

    def adapt_subclass(kind: Any) -> None:
        has_user_roles = inspect.isfunction(kind.roles) and not kind.roles.__module__.startswith("hansa.")
        if has_user_roles:
            kind.roles = _with_senders_filled(kind.roles, module.OWNER)

        overrides_needed_parties = kind.needed_parties is not default_needed_parties
        if overrides_needed_parties and kind.terms.__module__.startswith("hansa."):
            warn_deprecated(f"{kind.__name__}.needed_parties", "terms(), with Terms(min_parties=, setting=)")
            kind.terms = _with_needs(kind.terms)

    on_subclass(protocol, adapt_subclass)
    stages.adapt_aggregation(module.Aggregation)


def _adapt_role(role: Any) -> None:
    """Make ``Role`` accept ``many=``, and a tuple as ``receives`` together with the former positional order."""
    current_init = role.__init__

    @wraps(current_init)
    def initialize(self: object, *args: Any, **kwargs: Any) -> None:
        receives = args[1] if len(args) > 1 else kwargs.get("receives", {})
        if isinstance(receives, tuple | list | set | frozenset):
            warn_deprecated("Role with a tuple as receives", "sent_by(ROLE, kinds=...), and keywords for the rest")
            if len(args) > len(_ROLE_ORDER):
                raise TypeError("Role: receives must map each message class to the roles that may send it")
            by_former_name = dict(zip(_ROLE_ORDER, args, strict=False), **kwargs)
            args = ()
            kwargs = {**by_former_name, "receives": _FromAnyRole.fromkeys(receives, ())}

        if "many" in kwargs:
            warn_deprecated("Role(many=)", "multi_party= and owns_data=")
            many = kwargs.pop("many")  # it stood for both of today's properties
            kwargs["several"] = many
            kwargs["owns"] = many

        current_init(self, *args, **kwargs)

    signature = get_signature(current_init)
    parameters = {**signature.parameters, "many": signature.parameters["several"].replace(name="many")}
    declare_former(initialize, signature.replace(parameters=[parameters[name] for name in ("self", *_ROLE_ORDER)]))
    role.__init__ = initialize


def _with_senders_filled(roles: Function, owner: str) -> Function:
    """Wrap a protocol's ``roles`` method so that it names the senders of each message class.

    If any role was declared in the form of 0.1.0, every role may send each class that has no valid senders. ``owner``
    is the sender name of a party's owner, which is valid although it is not a role.
    """
    if vars(roles).get(_FILLS_SENDERS):  # A subclass inherited the wrapper.
        return roles

    @wraps(roles)
    def fill(*args: Any, **kwargs: Any) -> Any:
        by_name = roles(*args, **kwargs)
        if not isinstance(by_name, Mapping):
            return by_name

        has_former_role = any(type(role.receives) is _FromAnyRole for role in by_name.values())
        if not has_former_role:
            return by_name

        return _fill_senders(by_name, owner)

    vars(fill)[_FILLS_SENDERS] = True
    return fill


def _fill_senders(roles: Mapping[str, Any], owner: str) -> dict[str, Any]:
    """Return the roles, with every role as a sender of each message class that has no valid senders."""
    # Built-in roles name their senders, which a protocol of 0.1.0 was free to call otherwise.
    every_role = tuple(roles)
    valid_senders = {*roles, owner}

    filled = {}
    for name, role in roles.items():
        receives = {}
        for kind, senders in role.receives.items():
            has_valid_senders = senders and valid_senders.issuperset(senders)
            receives[kind] = senders if has_valid_senders else every_role
        filled[name] = replace(role, receives=receives)
    return filled


def _default_terms(self: object) -> Any:
    # This derives the terms from the settings that a node's policy read from a protocol in 0.1.0. It has no docstring,
    # because `adapt_protocol` gives it that of `Protocol.terms`.
    def number(name: str) -> Any:
        """Return the protocol's setting ``name`` if it is a number, else None."""
        value = getattr(self, name, None)
        if isinstance(value, int | float) and not isinstance(value, bool):
            return value
        return None

    warn_deprecated(f"the protocol {type(self).__name__} without terms()", "a terms() method that returns its Terms")
    cohort_sizes = [int(size) for size in (number("cohort"), number("buffer")) if size is not None]
    sampling = getattr(self, "sampling", None)
    named = tuple(sampling.names) if isinstance(sampling, resolve("hansa.horizontal:Fixed")) else None

    # Nothing is known of how the program draws, so no privacy amplification may be claimed for it.
    if getattr(sampling, "drawing", "") in ("poisson", "any"):
        sampling_kind = "any"
    elif cohort_sizes:
        sampling_kind = "other"
    else:
        sampling_kind = "all"

    rounds = number("rounds")
    quorum = number("quorum")

    return resolve("hansa.core.terms:Terms")(
        rounds=None if rounds is None else int(rounds),
        timeout=number("deadline"),
        cohort=min(cohort_sizes) if cohort_sizes and named is None else None,
        quorum=1.0 if quorum is None else quorum,
        sampling=sampling_kind,
        named=named,
    )


def _needed_parties(self: Any) -> tuple[int, str]:
    """Return the minimum number of parties, and the setting that requires it, from the protocol's terms."""
    # If `_with_needs` wrapped terms(), it calls needed_parties(). Taking the method that it wrapped avoids a recursion.
    method = _unwrap_terms(type(self).terms)
    if method is _default_terms:
        return 1, ""
    terms = method(self)
    return terms.min_parties, terms.setting


def _unwrap_terms(terms: Function) -> Function:
    """Return the method that :func:`_with_needs` has wrapped in ``terms``, or else ``terms`` itself."""
    unwrapped: Function = vars(terms).get(_UNWRAPPED_TERMS, terms)
    return unwrapped


def _with_needs(terms: Function) -> Function:
    """Return a ``terms`` method that takes the minimum number of parties from ``needed_parties()``."""
    plain = _unwrap_terms(terms)  # An inherited wrapper is replaced, not wrapped again.

    @wraps(plain)
    def with_needs(self: Any) -> Any:
        needs, setting = self.needed_parties()
        return resolve("msgspec.structs:replace")(plain(self), min_parties=needs, setting=setting)

    vars(with_needs)[_UNWRAPPED_TERMS] = plain
    return with_needs


def adapt_party(module: ModuleType) -> None:
    """Let a user's ``Party`` omit what 0.1.0 did not have: ``secret``, ``sign``, ``verify``, ``agreement`` and ``inputs``."""
    party = module.Party
    for name in _IDENTITY_EFFECTS:
        setattr(party, name, _unsupported(getattr(party, name), resolve("hansa.errors:ConfigError")))

    abc.update_abstractmethods(party)

    def adapt_subclass(kind: Any) -> None:
        is_concrete = not any(
            getattr(getattr(kind, name), "__isabstractmethod__", False) for name in party.__abstractmethods__
        )
        lacks_identity = is_concrete and all(getattr(kind, name) is getattr(party, name) for name in _IDENTITY_EFFECTS)
        if not lacks_identity:
            return

        warn_deprecated(f"the Party {kind.__name__} without secret, sign and verify", "a class that implements them")
        for name, default in (("agreement", bytes(32)), ("inputs", MappingProxyType({}))):
            is_defined = any(name in vars(base) for base in kind.__mro__)
            if not is_defined and name not in get_annotations(kind):
                setattr(kind, name, default)

    on_subclass(party, adapt_subclass)


def _unsupported(effect: Function, error: type[Exception]) -> Function:
    """Return a replacement for an abstract method of ``Party`` that raises ``error`` when it is called."""

    # A made-up secret or signature would silently void the guarantee of the protocol that asks for it.
    @wraps(effect, updated=())
    def refuse(self: object, *args: Any, **kwargs: Any) -> NoReturn:
        raise error(f"this program needs Party.{effect.__name__}; implement it in {type(self).__name__}")

    return refuse
