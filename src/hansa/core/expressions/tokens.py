"""The tokens of an expression, screened before sqlglot parses them.

sqlglot knows hundreds of keywords and functions, and rewrites many of them. To keep all of that out, this module
rejects every symbol and function beyond the allowlist, and marks every other word in the place of an operand as a column
name. Columns may therefore be called ``date``, ``order`` or ``end``.

No library's parser can replace this step. Canonical texts, which owners have approved, leave most keywords unquoted when
they name a column. DuckDB rejects ``group`` and ``offset`` there, and sqlglot alone does not read ``map`` or ``force`` as one.
"""

from __future__ import annotations

import re
from typing import Final

from sqlglot.dialects.duckdb import DuckDB
from sqlglot.errors import TokenError
from sqlglot.tokenizer_core import Token, TokenType

from hansa.core.escaping import printable
from hansa.core.expressions import limits, scalars, spellings
from hansa.core.expressions.errors import ExpressionError

FUNCTION_PREFIX: Final = "hansa:"
"""Put before a function's name, so that sqlglot does not know the function and leaves its arguments as they are."""

_SYMBOLS: Final = frozenset({*"(),+-*/%^=<>", "//", "**", "||", "==", "<>", "!=", "<=", ">=", "::"})
_SYMBOL_REMEDIES: Final = {
    **dict.fromkeys(("&", "&&"), "write AND"),
    "|": "write OR",
    **dict.fromkeys(("~", "!"), "write NOT"),
    **dict.fromkeys(("[", "{"), "write a list as x IN (1, 2), and an unusual column name in double quotes"),
    "`": "write an unusual column name in double quotes",
    ";": "write one expression, not several statements",
    ".": 'SQL has no methods; write a column name with a dot as "a.b"',
}
_OPERATOR_WORDS: Final = frozenset(
    {"AND", "OR", "IS", "IN", "BETWEEN", "LIKE", "ILIKE", "ESCAPE", "WHEN", "THEN", "ELSE", "FROM", "FOR", "AS"}
)
"""The keywords that an operand follows."""
_CLOCK_WORDS: Final = frozenset({"CURRENT_DATE", "CURRENT_TIME", "CURRENT_TIMESTAMP", "LOCALTIME", "LOCALTIMESTAMP"})
_TYPE_WORDS: Final = frozenset({"DATE", "TIMESTAMP", "DATETIME", "TIME"})
_CLOSING_WORDS: Final = frozenset({"END", "ISNULL", "NOTNULL", "PRECISION"})
_WORD: Final = re.compile(r"[A-Za-z_\x80-\U0010ffff][\w$\x80-\U0010ffff]*")
_QUOTED: Final = re.compile(r"""'[^']*'|"[^"]*"|--[^\n]*|/\*.*?\*/|(?P<unclosed>['"]|/\*)""", re.DOTALL)
_UNQUOTED_DATE: Final = re.compile(r"[0-9]{4}-[0-9]{2}-[0-9]{2}\b")
_LOOKALIKES: Final = "‘’“”„≤≥≠−–—×÷"


def tokenize(text: str) -> list[Token]:
    """Return the tokens that sqlglot may parse.

    Raises:
        ExpressionError: the text has a symbol, keyword or function that is not allowed, or unbalanced parentheses.
    """
    tokens = _join_dotted_names(_scan(text), text)
    if not tokens:
        raise ExpressionError("the expression is empty; write SQL such as age >= 18")

    screen = _Screen(tokens, text)
    for index in range(len(tokens)):
        screen.check(index)
    screen.finish()
    return tokens


def _scan(text: str) -> list[Token]:
    try:
        # After a first word such as SHOW or CALL, the tokenizer would take the rest for one string.
        tokens = DuckDB().tokenize(f"({text}")[1:]
    except TokenError:
        for match in _QUOTED.finditer(text):
            if match["unclosed"]:
                reason = f"this {match[0]} is never closed; a quote within a string is written twice, as in 'Crohn''s'"
                raise ExpressionError(reason, match.start()) from None
        raise ExpressionError("the expression cannot be read as SQL; check its quotes and numbers") from None

    for token in tokens:
        token.start -= 1
        token.end -= 1
        token.comments = []
    return tokens


def _get_source(token: Token, text: str) -> str:
    return text[token.start : token.end + 1]


def _join_dotted_names(tokens: list[Token], text: str) -> list[Token]:
    """Make one token of a name such as ``lab.sodium`` or ``item.1``. There is only one table, so no dot names one."""
    joined: list[Token] = []
    is_name = False
    for token in tokens:
        source = _get_source(token, text)
        if is_name and token.start == joined[-1].end + 1:
            previous = joined[-1]
            continues = text[previous.end] == "." and re.fullmatch(r"[\w.\x80-\U0010ffff]+", source)
            if source == "." or continues:
                previous.end = token.end
                previous.token_type = TokenType.VAR
                continue

        joined.append(token)
        is_name = bool(_WORD.fullmatch(source))
    return joined


class _Screen:
    """One pass over the tokens, which knows at each of them whether an operand or an operator is due."""

    def __init__(self, tokens: list[Token], text: str) -> None:
        self._tokens = tokens
        self._text = text
        self._sources = [_get_source(token, text) for token in tokens]
        self._words = [source.upper() if source.isascii() else source for source in self._sources]
        self._expects_operand = True
        self._open: list[int] = []  # the indices of the parentheses and CASEs that are not closed yet

    def check(self, index: int) -> None:
        """Reject or reclassify one token."""
        token = self._tokens[index]
        word = self._words[index]
        if word == "SELECT" and self._expects_operand:
            raise self._error(index, f"a subquery is not allowed, since {spellings.ONE_ROW}; write only the condition")

        if token.token_type in (TokenType.STRING, TokenType.NUMBER, TokenType.IDENTIFIER):
            if not self._expects_operand:
                raise self._explain_missing_operator(index)
            if token.token_type != TokenType.IDENTIFIER:
                limits.check_literal(token.text, token.start)
            if date := _UNQUOTED_DATE.match(self._text, token.start):
                raise self._error(index, f"{date[0]} would be a subtraction; write a date as DATE '{date[0]}'")
            self._expects_operand = False
        elif not _WORD.match(word) or "'" in word:
            self._check_symbol(index)
        elif self._expects_operand:
            self._check_operand_word(index)
        else:
            self._check_operator_word(index)

    def finish(self) -> None:
        """Reject an expression that ends too early."""
        if self._expects_operand:
            raise self._error(len(self._tokens) - 1, "the expression ends too early; a value must follow this")
        if self._open:
            raise self._explain_unclosed()

    def _get_word(self, index: int) -> str:
        return self._words[index] if 0 <= index < len(self._words) else ""

    def _error(self, index: int, reason: str) -> ExpressionError:
        return ExpressionError(reason, self._tokens[index].start)

    def _explain_missing_operator(self, index: int) -> ExpressionError:
        reason = (
            f"an operator is missing before {printable(self._sources[index], 40)}; text takes single quotes, "
            'and a column name with spaces or a leading digit takes double quotes, as in "heart rate"'
        )
        return self._error(index, reason)

    def _explain_missing_operand(self, index: int) -> ExpressionError:
        source = self._sources[index]
        reason = f"a value is missing before {source}"
        if source.isalpha():
            reason += f'; if that is a column, write "{source}"'
        return self._error(index, reason)

    def _explain_unclosed(self) -> ExpressionError:
        index = self._open[-1]
        if self._words[index] == "CASE":
            return self._error(index, 'this CASE has no END; if it is a column, write "case"')
        return self._error(index, "this parenthesis is never closed")

    def _enter(self, index: int) -> None:
        self._open.append(index)
        if len(self._open) > limits.MAX_NESTING:
            raise self._error(index, limits.TOO_DEEP)

    def _leave(self, index: int, opener: str) -> None:
        if not self._open:
            raise self._error(index, f"this {self._words[index]} closes nothing; remove it")
        if self._words[self._open[-1]] != opener:
            raise self._explain_unclosed()
        self._open.pop()

    def _check_symbol(self, index: int) -> None:
        symbol = self._words[index]
        if symbol not in _SYMBOLS:
            remedy = _SYMBOL_REMEDIES.get(symbol, "text takes single quotes, and an unusual column name double quotes")
            raise self._error(index, f"{printable(self._sources[index], 40)} is not allowed; {remedy}")

        is_empty_list = symbol == ")" and self._get_word(index - 1) == "("
        if self._expects_operand and symbol not in ("(", "+", "-") and not is_empty_list:
            raise self._explain_missing_operand(index)

        if symbol == "(":
            self._enter(index)
        elif symbol == ")":
            self._leave(index, "(")
        self._expects_operand = symbol != ")"

    def _check_operator_word(self, index: int) -> None:
        word = self._words[index]
        if word in ("OVER", "FILTER"):
            raise self._error(index, f"a window is not allowed, since {spellings.ONE_ROW}; remove the {word} clause")
        if word == "IF":
            raise self._error(index, "a if condition else b is Python; write IF(condition, a, b)")
        if word == "AS" and not self._open:
            raise self._error(index, "an expression takes no alias, since its key names it; remove the AS")

        if word == "END":
            self._leave(index, "CASE")
        elif word in _OPERATOR_WORDS:
            self._expects_operand = True
        elif word != "NOT" and word not in _CLOSING_WORDS and not _is_unit(word):
            raise self._explain_missing_operator(index)

    def _check_operand_word(self, index: int) -> None:
        token = self._tokens[index]
        word = self._words[index]
        previous = self._get_word(index - 1)
        following = self._get_word(index + 1)

        if previous in ("AS", "::") or word in ("NULL", "TRUE", "FALSE"):
            self._expects_operand = False
        elif word == "CASE" and self._starts_case(index):
            self._enter(index)
        elif self._is_prefix(index):
            return
        elif word in _OPERATOR_WORDS and word not in ("ESCAPE", "FOR"):
            raise self._explain_missing_operand(index)
        elif following == "(":
            self._check_function(index)
        elif word in _CLOCK_WORDS:
            raise self._error(index, f"{word} {spellings.NO_CLOCK}")
        elif any(character in _LOOKALIKES for character in word):
            raise self._error(index, "this has a typographic quote or sign; write ' for quotes, and - * / <= >= <>")
        else:
            token.token_type = TokenType.IDENTIFIER
            token.text = self._sources[index]
            self._expects_operand = False

    def _starts_case(self, index: int) -> bool:
        """Return whether the word CASE is the keyword, and not a column of a case-control study."""
        following = self._get_word(index + 1)
        if following == "WHEN":
            return True
        if following in ("(", "+", "-"):
            return "WHEN" in self._words[index:]
        return following not in ("", "END", *_SYMBOLS, *_OPERATOR_WORDS)

    def _is_prefix(self, index: int) -> bool:
        """Return whether a word is a keyword after which an operand is still due."""
        word = self._words[index]
        previous = self._get_word(index - 1)
        following = self._get_word(index + 1)
        trim_sides = ("BOTH", "LEADING", "TRAILING")

        if word in _TYPE_WORDS:
            return following.startswith("'")
        if word in trim_sides:
            return self._get_word(index - 2) == "TRIM" and following not in (")", ",")
        if word == "INTERVAL":
            unit = self._get_word(index + 3 if following == "-" else index + 2)
            return following.startswith(("'", "(")) or following[:1].isdigit() or _is_unit(unit)
        if word == "DISTINCT":
            return following == "FROM"
        if word == "FROM":
            return previous in ("DISTINCT", *trim_sides)
        return word == "NOT" or (word == "WHEN" and previous == "CASE")

    def _check_function(self, index: int) -> None:
        token = self._tokens[index]
        name = self._words[index]
        if name not in spellings.KNOWN_FUNCTIONS:
            raise self._error(index, spellings.explain_unknown_function(self._sources[index]))

        # EXTRACT(year FROM x) is parsed as DATE_PART(year, x).
        if name == "EXTRACT" and self._get_word(index + 3) == "FROM":
            self._tokens[index + 3].token_type = TokenType.COMMA

        if name not in spellings.SPECIAL_FORMS:
            token.token_type = TokenType.VAR
            token.text = FUNCTION_PREFIX + name


def _is_unit(word: str) -> bool:
    unit = word.lower().removesuffix("s")
    return unit in scalars.UNIT_MILLISECONDS or unit in scalars.UNIT_MONTHS
