"""Changes in the text of ``drkit.yaml`` that leave its comments and its order as they are. Pure."""

from __future__ import annotations

from io import StringIO
from typing import TYPE_CHECKING, Any

from ruamel.yaml import YAML
from ruamel.yaml.comments import CommentedMap, CommentedSeq
from ruamel.yaml.util import load_yaml_guess_indent

from drkit import bounded_yaml

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

_WIDEST = 100_000
"""Large enough that editing never wraps a line."""

TRUSTED_KEYS = "trusted_keys"

Where = tuple[str | int, ...]
"""The keys and list indexes that lead from the document's root to a value."""


def edited(text: str, changes: Mapping[Where, Any]) -> str:
    """Return a valid configuration's text with ``changes`` applied, creating missing parent mappings."""
    document, yaml = _loaded(text)
    for key_path, value in changes.items():
        _set(document, key_path, value)
    output = StringIO()
    yaml.dump(document, output)
    return output.getvalue()


def with_trusted_key(text: str, key: str) -> str:
    """Return a valid configuration's text with ``key`` added to ``trusted_keys``, leaving other lines unchanged."""
    document, _ = _loaded(text)
    keys = document.get(TRUSTED_KEYS)
    if not keys:
        if TRUSTED_KEYS in document:
            return edited(text, {(TRUSTED_KEYS,): [key]})
        return f'{text.rstrip()}\n{TRUSTED_KEYS}:\n  - "{key}"\n'
    lines = text.splitlines(keepends=True)
    line, column = keys.lc.item(0)
    before, after = lines[line][:column], lines[line][column:]
    is_flow = keys.fa.flow_style()
    lines[line] = f'{before}"{key}", {after}' if is_flow else f'{before}"{key}"\n{before}{after}'
    return "".join(lines)


def _loaded(text: str) -> tuple[Any, YAML]:
    _, indent, offset = load_yaml_guess_indent(text)
    yaml = YAML(typ="rt", pure=True)
    yaml.preserve_quotes = True
    yaml.width = _WIDEST
    # If lists are indented under their key, the guessed indentation includes the dash and its space.
    offset = offset or 0
    yaml.indent(mapping=max((indent or 2) - (2 if offset else 0), 2), sequence=offset + 2, offset=offset)
    return bounded_yaml.load(text, yaml), yaml


def _set(document: Any, where: Sequence[str | int], value: Any) -> None:
    node = document
    for key in where[:-1]:
        if isinstance(node, CommentedMap) and not isinstance(node.get(key), CommentedMap | CommentedSeq):
            node[key] = CommentedMap()
        node = node[key]
    node[where[-1]] = _flow(value)


def _flow(value: Any) -> Any:
    """Put a mapping on one line, the usual style for secret references."""
    if isinstance(value, dict):
        mapping = CommentedMap(value)
        mapping.fa.set_flow_style()
        return mapping
    return value
