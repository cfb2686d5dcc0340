"""Load untrusted YAML with limits on depth and size.

Deep nesting exhausts the parser's time and stack, and aliases can expand one page to billions of values. A real
configuration has a few levels and hundreds of values; a large kubeconfig has thousands.
"""

from __future__ import annotations

from typing import Any

from ruamel.yaml import YAML
from ruamel.yaml.composer import Composer
from ruamel.yaml.error import MarkedYAMLError, YAMLError
from ruamel.yaml.nodes import MappingNode, SequenceNode

MAX_DEPTH = 32
MAX_VALUES = 50_000


class OutOfBounds(MarkedYAMLError):
    """A document exceeds ``MAX_DEPTH`` or ``MAX_VALUES``."""

    def __init__(self, problem: str, mark: Any = None) -> None:
        super().__init__(problem=problem, problem_mark=mark)


_TOO_DEEP = f"more than {MAX_DEPTH} levels of nesting"
_TOO_MANY = f"more than {MAX_VALUES} values"


class _BoundedComposer(Composer):
    """Stops at the first node over a limit, before the rest of the document is parsed."""

    _nesting = 0
    _values = 0

    def compose_node(self, parent: Any, index: Any) -> Any:
        self._nesting += 1
        self._values += 1
        if self._nesting > MAX_DEPTH + 1 or self._values > MAX_VALUES:
            problem = _TOO_MANY if self._values > MAX_VALUES else _TOO_DEEP
            raise OutOfBounds(problem, self.parser.peek_event().start_mark)
        node = super().compose_node(parent, index)
        self._nesting -= 1
        if self._nesting == 0:  # before merge keys are expanded
            _check_limits(node, 0, [2 * MAX_VALUES])
        return node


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
        raise YAMLError((str(error).splitlines() or ["malformed"])[0]) from None
    _check_limits(document, 0, [MAX_VALUES])
    return document


def _check_limits(value: Any, depth: int, budget: list[int]) -> None:
    """Check the limits with all aliases expanded."""
    budget[0] -= 1
    if budget[0] < 0:
        raise OutOfBounds(f"{_TOO_MANY} after expanding aliases")
    if depth > MAX_DEPTH:
        raise OutOfBounds(f"{_TOO_DEEP} after expanding aliases")
    if isinstance(value, MappingNode):
        value = [node for pair in value.value for node in pair]
    elif isinstance(value, SequenceNode):
        value = value.value
    if isinstance(value, dict | list):
        for child in value.values() if isinstance(value, dict) else value:
            _check_limits(child, depth + 1, budget)
