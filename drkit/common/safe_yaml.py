"""Load untrusted YAML with limits on depth and size.

Deep nesting exhausts the parser's time and stack, and aliases can expand one page to billions of values. A real
configuration has a few levels and hundreds of values; a large kubeconfig has thousands.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import chain
from typing import Any

from ruamel.yaml import YAML
from ruamel.yaml.composer import Composer
from ruamel.yaml.error import MarkedYAMLError, YAMLError
from ruamel.yaml.nodes import MappingNode, SequenceNode

MAX_DEPTH = 32
MAX_VALUES = 50_000

_TOO_DEEP = f"more than {MAX_DEPTH} levels of nesting"
_TOO_MANY = f"more than {MAX_VALUES} values"


class OutOfBounds(MarkedYAMLError):
    """A document exceeds ``MAX_DEPTH`` or ``MAX_VALUES``."""

    def __init__(self, problem: str, mark: Any = None) -> None:
        super().__init__(problem=problem, problem_mark=mark)


def load(text: str | bytes, loader: YAML) -> Any:
    """Parse one YAML document.

    Args:
        loader: a new ``pure`` loader. Use the same instance to write the document back.

    Raises:
        YAMLError: the text is malformed, or exceeds a limit (``OutOfBounds``).
    """
    loader.Composer = _BoundedComposer
    try:
        document = loader.load(text)
    except (RecursionError, ValueError, LookupError, TypeError, AttributeError, AssertionError, OverflowError) as error:
        # ruamel.yaml raises built-in errors for some inputs, such as an integer without digits.
        raise YAMLError(summarize_error(error)) from None

    _check_expanded(document, depth=0, budget=MAX_VALUES)
    return document


def summarize_error(error: Exception) -> str:
    """Return the first line of a parser's error, or "malformed" if it has no message."""
    lines = str(error).splitlines()
    return lines[0] if lines else "malformed"


class _BoundedComposer(Composer):
    """Builds the syntax tree, and stops at the first value over a limit, before the rest of the text is parsed."""

    _nesting = 0
    _values = 0

    def compose_node(self, parent: Any, index: Any) -> Any:
        self._values += 1
        if self._values > MAX_VALUES:
            raise OutOfBounds(_TOO_MANY, self.parser.peek_event().start_mark)
        if self._nesting > MAX_DEPTH:
            raise OutOfBounds(_TOO_DEEP, self.parser.peek_event().start_mark)

        self._nesting += 1
        tree = super().compose_node(parent, index)
        self._nesting -= 1

        # The complete tree is checked before the loader expands its merge keys.
        # Its budget is twice that of the document, because here the keys count too.
        if self._nesting == 0:
            _check_expanded(tree, depth=0, budget=2 * MAX_VALUES)
        return tree


def _check_expanded(value: Any, depth: int, budget: int) -> int:
    """Check the limits with all aliases expanded. Each value costs one of ``budget``; return what remains."""
    budget -= 1
    if budget < 0:
        raise OutOfBounds(f"{_TOO_MANY} after expanding aliases")
    if depth > MAX_DEPTH:
        raise OutOfBounds(f"{_TOO_DEEP} after expanding aliases")

    for child in _children(value):
        budget = _check_expanded(child, depth + 1, budget)
    return budget


def _children(value: Any) -> Iterable[Any]:
    """Return what a part of the syntax tree or of the loaded document contains."""
    if isinstance(value, MappingNode):
        return chain.from_iterable(value.value)  # pairs of a key and its value
    if isinstance(value, SequenceNode):
        return list(value.value)

    if isinstance(value, dict):
        return value.values()
    if isinstance(value, list):
        return value
    return ()
