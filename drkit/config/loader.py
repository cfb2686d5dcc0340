"""Load and edit ``drkit.yaml``.

Errors name the file, line, column, key and expected value. Edits preserve comments and key order.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import reduce
from io import StringIO
from pathlib import Path
from typing import Any

from ruamel.yaml import YAML
from ruamel.yaml.comments import CommentedMap, CommentedSeq
from ruamel.yaml.error import CommentMark
from ruamel.yaml.tokens import CommentToken
from ruamel.yaml.util import load_yaml_guess_indent

from drkit.common import safe_yaml, state, yaml_validation
from drkit.config.in_pod import for_component, for_pods, own_component, read_pod_setup
from drkit.config.model import UNION_TAGS, Config
from drkit.config.references import KeyPath

_CONFIG_DOCUMENT = yaml_validation.DocumentType(
    "configuration",
    "cluster, vaults and databases",
    hint="drkit.schema.json lists all keys; drkit init --config example.yaml --config-only writes an example",
    not_found_hint="specify the file with --config",
    tags=UNION_TAGS,
)

_LINE_WIDTH = 100_000
"""Large enough that editing never wraps a line."""

TRUSTED_KEYS = "trusted_keys"

ABSENT = object()
"""The value with which ``edit_config`` removes a key."""


def load_config(path: Path) -> Config:
    """Read and validate a configuration file. Relative paths are resolved against its directory.

    Raises:
        ConfigurationError: the file is unreadable or invalid.
    """
    directory = path.resolve().parent
    config = validate_config(path, read_config_text(path))
    if component := own_component():
        config = for_component(for_pods(config, read_pod_setup(path)), component)
    return _resolve_paths(config, lambda relative: directory / relative.expanduser()).with_wal_vault()


def validate_config(path: Path, text: str) -> Config:
    """Return a configuration as it is written, or raise ``ConfigurationError``."""
    return yaml_validation.validate(path, text, _CONFIG_DOCUMENT, Config)


def parse_config(path: Path, text: str, resolve: Callable[[Path], Path]) -> Config:
    """Validate the text of a configuration.

    Args:
        path: the file name for error messages.
        resolve: converts each path in the configuration to one that can be opened.

    Raises:
        ConfigurationError: the text is invalid.
    """
    return _resolve_paths(validate_config(path, text), resolve).with_wal_vault()


def read_config_text(path: Path) -> str:
    """Return the text of a configuration file.

    Raises:
        ConfigurationError: the file is unreadable, too large or not UTF-8.
    """
    return yaml_validation.read_text(path, _CONFIG_DOCUMENT)


def _resolve_paths(config: Config, resolve: Callable[[Path], Path]) -> Config:
    def walk(value: Any) -> Any:
        if isinstance(value, Path):
            return resolve(value)
        if isinstance(value, list):
            return [walk(item) for item in value]
        if isinstance(value, dict):
            return {key: walk(item) for key, item in value.items()}
        if hasattr(value, "model_fields_set"):
            return value.model_copy(update={name: walk(getattr(value, name)) for name in type(value).model_fields})
        return value

    resolved: Config = walk(config)
    vaults = {
        name: vault if vault.is_remote else vault.model_copy(update={"url": str(resolve(Path(vault.url)))})
        for name, vault in resolved.vaults.items()
    }
    return resolved.model_copy(update={"vaults": vaults})


def edit_config(text: str, changes: Mapping[KeyPath, Any]) -> str:
    """Return a valid configuration's text with ``changes`` applied, creating missing parent mappings."""
    document, yaml = _load_round_trip(text)
    for key_path, value in changes.items():
        _set_value(document, key_path, value)
    output = StringIO()
    yaml.dump(document, output)
    return output.getvalue()


def update_config(file: Path, changes: Mapping[KeyPath, Any]) -> None:
    """Change a configuration file atomically. The value None removes a key."""
    before = read_config_text(file)
    text = edit_config(before, {key: ABSENT if value is None else value for key, value in changes.items()})
    # This also makes sure that an invalid file never replaces a valid one.
    if parse_config(file, text, lambda path: path) != parse_config(file, before, lambda path: path):
        state.write_durably(file, text, like=file)


def block_style(value: Mapping[str, Any]) -> CommentedMap:
    """Return a section that ``update_config`` writes on several lines."""
    return CommentedMap(value)


def read_settings(text: str, key_paths: Iterable[KeyPath]) -> dict[KeyPath, Any]:
    """Return values of a valid configuration as they are written, or None for those that are not."""
    document = safe_yaml.load(text, YAML(typ="safe", pure=True))
    return {path: reduce(lambda node, key: (node or {}).get(key), path, document) for path in key_paths}


def with_trusted_key(text: str, key: str) -> str:
    """Return a valid configuration's text with ``key`` added to ``trusted_keys``, leaving other lines unchanged."""
    document, _ = _load_round_trip(text)
    keys = document.get(TRUSTED_KEYS)
    if not keys:
        if TRUSTED_KEYS in document:
            return edit_config(text, {(TRUSTED_KEYS,): [key]})
        return f'{text.rstrip()}\n{TRUSTED_KEYS}:\n  - "{key}"\n'
    lines = text.splitlines(keepends=True)
    line, column = keys.lc.item(0)
    before = lines[line][:column]
    after = lines[line][column:]
    is_flow = keys.fa.flow_style()
    lines[line] = f'{before}"{key}", {after}' if is_flow else f'{before}"{key}"\n{before}{after}'
    return "".join(lines)


def _load_round_trip(text: str) -> tuple[Any, YAML]:
    _, indent, offset = load_yaml_guess_indent(text)
    yaml = YAML(typ="rt", pure=True)
    yaml.preserve_quotes = True
    yaml.width = _LINE_WIDTH
    # If lists are indented under their key, the guessed indentation includes the dash and its space.
    offset = offset or 0
    yaml.indent(mapping=max((indent or 2) - (2 if offset else 0), 2), sequence=offset + 2, offset=offset)
    return safe_yaml.load(text, yaml), yaml


def _set_value(document: Any, key_path: Sequence[str | int], value: Any) -> None:
    node = document
    for key in key_path[:-1]:
        if isinstance(node, CommentedMap) and not isinstance(node.get(key), CommentedMap | CommentedSeq):
            node[key] = CommentedMap()
        node = node[key]
    key = key_path[-1]
    if value is ABSENT:
        node.pop(key, None)
    elif isinstance(value, CommentedMap):  # it has its own style
        node[key] = value
    elif isinstance(node, CommentedMap) and (comment := _comment_below(node.get(key))):
        node[key] = _flow_style(value, lists=True)
        node.ca.items[key] = [None, None, CommentToken(f"\n{comment}", CommentMark(0)), None]
    elif isinstance(node, CommentedMap) and node is not document and key not in node and _comment_below(node):
        node.insert(min(1, len(node) - 1), key, _flow_style(value))  # not below the heading of the next section
    else:
        old = node.get(key) if isinstance(node, CommentedMap) else None
        node[key] = _flow_style(value, lists=isinstance(old, CommentedSeq) and bool(not old or old.fa.flow_style()))


def _comment_below(block: Any) -> str:
    """Return the comment lines after a block. They are about the next key, but ruamel stores them inside the block."""
    if not block or not isinstance(block, CommentedMap | CommentedSeq):
        return ""
    last, slot = (list(block)[-1], 2) if isinstance(block, CommentedMap) else (len(block) - 1, 0)
    after_last = block.ca.items.get(last, [None] * 4)[slot]
    lines = "".join(" " * token.column * token.value.startswith("#") + token.value for token in block.ca.end or ())
    return lines or _comment_below(block[last]) or (after_last.value.partition("\n")[2] if after_last else "")


def _flow_style(value: Any, *, lists: bool = False) -> Any:
    """Put a mapping on one line, the usual style for secret references, and with ``lists`` also a list."""
    if isinstance(value, dict) or (lists and isinstance(value, list)):
        value = CommentedMap(value) if isinstance(value, dict) else CommentedSeq(value)
        value.fa.set_flow_style()
    return value
