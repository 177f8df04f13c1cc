"""Rewrite a command line in the flat form of ``hansa audit`` or ``hansa model`` to a line for today's subcommand.

Until 0.2.0, each was a single command whose first argument named an action, and whose options could stand in any
position. For example, ``audit --home H verify`` becomes ``audit verify --home H --``. The parameters of the flat form
are declared in :mod:`hansa._compat.command_line`, which attaches them to the group.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final, NamedTuple

_PLAN_AUDITS: Final = ("mechanism", "run", "leak", "imprint", "membership", "property", "attacks")
"""The former actions of ``hansa audit`` that test privacy or robustness, and do not read the audit log."""


class _FlatLine(NamedTuple):
    """A command line, split by the parameters of a flat form.

    Args:
        words: the positional words.
        options: for each flag that is set, the words that set it.
        rest: everything from the first option that the flat form does not accept, such as ``--help``.
    """

    words: list[str]
    options: dict[str, list[str]]
    rest: list[str]


def _split_line(args: Sequence[str], options: Mapping[str, Any]) -> _FlatLine:
    """Split a line into positional words and the given options, which are keyed by their flags."""
    words: list[str] = []
    words_by_flag: dict[str, list[str]] = {}
    rest = list(args)
    while rest:
        word = rest[0]
        if word == "--":  # Everything after it is positional.
            return _FlatLine(words + rest[1:], words_by_flag, rest=[])
        if word == "-" or not word.startswith("-"):
            words.append(rest.pop(0))
            continue

        # An unknown or malformed option stays in the rest, so that the subcommand reports it.
        flag, has_inline_value, value = word.partition("=")
        option = options.get(flag)
        if option is None:
            break

        if option.is_flag:
            if has_inline_value:
                break
            words_by_flag[flag] = [rest.pop(0)]
            continue

        # The value is given either as "--flag=value" or as "--flag value".
        if has_inline_value:
            rest = rest[1:]
        elif len(rest) > 1:
            value = rest[1]
            rest = rest[2:]
        else:
            break

        if option.multiple:
            words_by_flag.setdefault(flag, []).extend([flag, value])
        else:
            words_by_flag[flag] = [flag, value]

    return _FlatLine(words, words_by_flag, rest)


def _get_ignored_flags(group: str, action: str, flags: Collection[str]) -> tuple[str, ...]:
    """Return the flags that an action accepted without using them, and that its subcommand would now reject.

    Any other flag that an action does not use was, and is, an error. ``flags`` are the ones that the line sets.
    """
    if group != "audit" or action in ("verify", "hub", "watch", "verify-proof"):
        return ()
    if action == "head" and "--hub" in flags:
        return ()  # Ignoring --head here would look like a passed check for a split view.
    if action in _PLAN_AUDITS:
        return ("--head", "--log", "--key", "--ethereum", "--listen", "--home")
    if action == "witness":
        return ("--head", "--log", "--ethereum", "--out", "--home", "--json")
    if action == "check" and "--ethereum" in flags:
        return ("--head", "--log", "--key")
    return ("--head",)


def to_subcommand_line(group: Any, args: Sequence[str]) -> list[str]:
    """Rewrite the words after a group's name from its flat form to ``ACTION [OPTIONS] [ARGUMENT]``."""
    action_param, argument_param = (param for param in group.params if param.param_type_name == "argument")
    options = {param.opts[0]: param for param in group.params if param.param_type_name == "option"}
    line = _split_line(args, options)

    # Without an action, the group itself prints its help or reports the missing action.
    asks_for_help = line.rest[:1] in (["--help"], ["-h"])
    if not line.words and (action_param.required or asks_for_help):
        return line.rest
    action, *arguments = line.words or [action_param.default]

    # An empty string was the default of most parameters, so scripts could pass an unset variable to any action.
    # Options and arguments that merely repeat their default are therefore dropped.
    set_options = {}
    for flag, words in line.options.items():
        values = words[1:]
        if values != [options[flag].default]:
            set_options[flag] = words
    if arguments == [argument_param.default]:
        arguments = []

    ignored_flags = _get_ignored_flags(group.name, action, [*set_options, *line.rest])
    rewritten = [action]
    for flag, words in set_options.items():
        if flag not in ignored_flags:
            rewritten += words

    # "--" protects an argument that starts with a dash, but it would also turn the unparsed options into arguments.
    if line.rest:
        return [*rewritten, *arguments, *line.rest]
    return [*rewritten, "--", *arguments]
