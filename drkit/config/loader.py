"""Load and edit ``drkit.yaml``.

Errors name the file, line, column, key and expected value. Edits preserve comments and key order.

A database with ``continuous: true`` needs a vault (a Borg repository) for PostgreSQL's write-ahead log, the WAL. If the
file has no vault ``wal``, loading adds one beside the vault of the dumps. It exists only in memory.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from io import StringIO
from pathlib import Path
from typing import Any

from pydantic import BaseModel
from ruamel.yaml import YAML
from ruamel.yaml.comments import CommentedMap, CommentedSeq
from ruamel.yaml.error import CommentMark, YAMLError
from ruamel.yaml.tokens import CommentToken
from ruamel.yaml.util import load_yaml_guess_indent

from drkit.common import safe_yaml, state, yaml_validation
from drkit.common.errors import ConfigurationError
from drkit.common.progress import make_reporter
from drkit.config.in_pod import for_component, for_pods, own_component, read_pod_setup
from drkit.config.model import UNION_TAGS, Config
from drkit.config.references import KeyPath
from drkit.earlier_formats.config_file import EARLIER_FILE_SUFFIX, Change, find_changes

_log = logging.getLogger(__name__)

_CONFIG_DOCUMENT = yaml_validation.DocumentType(
    "configuration",
    "cluster, vaults and databases",
    hint="drkit.schema.json lists all keys; drkit init --config example/drkit.yaml --config-only writes an example",
    not_found_hint="specify the file with --config",
    tags=UNION_TAGS,
)

_LINE_WIDTH = 100_000
"""Large enough that editing never wraps a line."""
_MIN_INDENT = 2
_DASH_WIDTH = len("- ")
_COMMENTED_KEY = re.compile(r"^(?P<key> *[\w-]+:) +#.*$", re.MULTILINE)

# For each entry of a mapping or list, ruamel keeps a list of four comments in ``ca.items``.
# These are the positions of the comment that follows the value.
_AFTER_MAPPING_VALUE = 2
_AFTER_LIST_ITEM = 0

TRUSTED_KEYS = "trusted_keys"

ABSENT = object()
"""The value with which ``edit_config`` removes a key."""


def load_config(path: Path) -> Config:
    """Read and validate a configuration file, and add the default vault for WAL if it is needed.

    Relative paths are resolved against the file's directory. In a pod of the Helm chart, the configuration is adapted
    as ``in_pod`` describes. A file of an earlier format is replaced, if this process may write it.

    Raises:
        ConfigurationError: the file is unreadable or invalid.
        NewerFormat: a later drkit has written it.
    """
    directory = path.resolve().parent
    text = read_config_text(path)

    config, changes = _validate_any_format(path, text)
    if changes:
        _replace_earlier_file(path.resolve(), text, changes)

    if component := own_component():
        config = for_pods(config, read_pod_setup(path))
        config = for_component(config, component)

    config = _resolve_paths(config, lambda relative: directory / relative.expanduser())
    return config.with_wal_vault()


def validate_config(path: Path, text: str) -> Config:
    """Return a configuration as it is written: its paths are not resolved, and no vault is added.

    Args:
        path: the file name for error messages.

    Raises:
        ConfigurationError: the text is invalid.
    """
    config, _ = _validate_any_format(path, text)
    return config


def _validate_any_format(path: Path, text: str) -> tuple[Config, list[Change]]:
    """Return the configuration, and the changes that a text of an earlier format has needed."""
    try:
        return yaml_validation.validate(path, text, _CONFIG_DOCUMENT, Config), []
    except ConfigurationError as error:
        with suppress(YAMLError, ConfigurationError):  # only the first error has the right line numbers
            if changes := find_changes(safe_yaml.load(text, YAML(typ="safe", pure=True))):
                error.add_hint("drkit updates the keys of its earlier versions by itself, once the others are right")
                return yaml_validation.validate(path, _apply(text, changes), _CONFIG_DOCUMENT, Config), changes
        raise


def _apply(text: str, changes: Iterable[tuple[KeyPath, Any]]) -> str:
    """Return the text with these values. None removes a key."""
    return edit_config(text, {key: ABSENT if value is None else value for key, value in changes})


def _replace_earlier_file(file: Path, text: str, changes: Sequence[Change]) -> None:
    earlier_file = file.with_name(file.name + EARLIER_FILE_SUFFIX)

    try:
        state.write_durably(earlier_file, text, like=file)
        state.write_durably(file, _apply(text, changes), like=file)
    except OSError as error:  # as in the service's sandbox, or in a pod
        _log.info("%s keeps its earlier format: %s", file, error.strerror)
        return

    summary = ", ".join(map(str, changes))
    make_reporter().warn(f"updated {file} for this version: {summary}; the earlier text is in {earlier_file.name}")


def parse_config(path: Path, text: str, resolve: Callable[[Path], Path]) -> Config:
    """Validate the text of a configuration, resolve its paths, and add the default vault for WAL if it is needed.

    Args:
        path: the file name for error messages.
        resolve: converts each path in the configuration to one that can be opened.

    Raises:
        ConfigurationError: the text is invalid.
    """
    config = validate_config(path, text)
    return _resolve_paths(config, resolve).with_wal_vault()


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
        if isinstance(value, BaseModel):
            fields = {name: walk(getattr(value, name)) for name in type(value).model_fields}
            return value.model_copy(update=fields)
        return value

    resolved: Config = walk(config)

    # The URL of a local vault is a path too, but has the type str.
    vaults = dict(resolved.vaults)
    for name, vault in resolved.vaults.items():
        if not vault.is_remote:
            directory = resolve(Path(vault.url))
            vaults[name] = vault.model_copy(update={"url": str(directory)})

    return resolved.model_copy(update={"vaults": vaults})


def update_config(file: Path, changes: Mapping[KeyPath, Any]) -> None:
    """Change a configuration file atomically. It is not written if the settings stay the same.

    Args:
        changes: such as ``{("cluster", "name"): "shop"}``. The value None removes a key.

    Raises:
        ConfigurationError: the file is unreadable or invalid, or the changes would make it invalid.
    """
    old_text = read_config_text(file)
    new_text = _apply(old_text, changes.items())

    # Parsing also makes sure that an invalid file never replaces a valid one.
    new_config = parse_config(file, new_text, resolve=lambda path: path)
    old_config = parse_config(file, old_text, resolve=lambda path: path)
    if new_config != old_config:
        state.write_durably(file, new_text, like=file)


def append_database(file: Path, entry: Mapping[str, Any]) -> None:
    """Add an entry to ``databases``. The others stay as the user has written them."""
    written = read_settings(read_config_text(file), [("databases",)])["databases",] or []
    update_config(file, {("databases",): [*written, entry]})


def edit_config(text: str, changes: Mapping[KeyPath, Any]) -> str:
    """Return a valid configuration's text with ``changes`` applied. The result is not validated.

    Missing parent mappings are created. The index after a list's last one appends. The value ``ABSENT`` removes a key.
    """
    document, yaml = _load_round_trip(text)
    for key_path, value in changes.items():
        _set_value(document, key_path, value)

    output = StringIO()
    yaml.dump(document, output)
    return output.getvalue()


def block_style(value: Mapping[str, Any]) -> CommentedMap:
    """Return a section that ``update_config`` writes on several lines."""
    return CommentedMap(value)


def read_settings(text: str, key_paths: Iterable[KeyPath]) -> dict[KeyPath, Any]:
    """Return values of a valid configuration as they are written. A missing key gives None, and not its default.

    The paths may lead only through mappings.
    """
    document = safe_yaml.load(text, YAML(typ="safe", pure=True))
    return {key_path: _written_value(document, key_path) for key_path in key_paths}


def _written_value(document: Any, key_path: KeyPath) -> Any:
    value = document
    for key in key_path:
        if not value:
            return None
        value = value.get(key)

    return value


def with_trusted_key(text: str, key: str) -> str:
    """Return a valid configuration's text with ``key`` added to ``trusted_keys``, leaving other lines unchanged."""
    document, _ = _load_round_trip(text)
    is_like_json = document.fa.flow_style()
    if TRUSTED_KEYS not in document and not is_like_json:
        return f'{text.rstrip()}\n{TRUSTED_KEYS}:\n  - "{key}"\n'

    keys = document.get(TRUSTED_KEYS)
    if not keys:
        return edit_config(text, {(TRUSTED_KEYS,): [key]})

    # The new key goes before the first one, whose position the parser has recorded.
    line_index, column = keys.lc.item(0)
    lines = text.splitlines(keepends=True)
    before = lines[line_index][:column]
    after = lines[line_index][column:]

    if keys.fa.flow_style():
        lines[line_index] = f'{before}"{key}", {after}'
    else:
        lines[line_index] = f'{before}"{key}"\n{before}{after}'

    return "".join(lines)


def _load_round_trip(text: str) -> tuple[Any, YAML]:
    """Return the document with its comments, and a writer that keeps the text's quotes and indentation."""
    # The guess overlooks a key that has a comment beside it, and then doubles the indentation.
    _, guessed_indent, guessed_offset = load_yaml_guess_indent(_COMMENTED_KEY.sub(r"\g<key>", text))
    indent = guessed_indent or _MIN_INDENT
    dash_offset = guessed_offset or 0

    # If lists are indented under their key, the guessed indentation includes the dash and its space.
    if dash_offset:
        indent -= _DASH_WIDTH

    yaml = YAML(typ="rt", pure=True)
    yaml.preserve_quotes = True
    yaml.width = _LINE_WIDTH
    yaml.indent(mapping=max(indent, _MIN_INDENT), sequence=dash_offset + _DASH_WIDTH, offset=dash_offset)

    return safe_yaml.load(text, yaml), yaml


def _set_value(document: Any, key_path: Sequence[str | int], value: Any) -> None:
    *parent_path, key = key_path
    parent = _find_or_create(document, parent_path)

    if value is ABSENT:
        parent.pop(key, None)
    elif isinstance(value, CommentedMap):  # it has its own style, as from block_style
        parent[key] = value
    elif isinstance(parent, CommentedMap):
        _set_in_mapping(parent, key, value, is_root=parent is document)
    elif key == len(parent):
        parent.append(_flow_style(value))
    else:
        parent[key] = _flow_style(value)


def _find_or_create(document: Any, key_path: Sequence[str | int]) -> Any:
    """Return the mapping or list at a path. A missing key or a scalar on the way becomes an empty mapping."""
    block = document
    for key in key_path:
        if isinstance(block, CommentedMap) and not isinstance(block.get(key), CommentedMap | CommentedSeq):
            block[key] = CommentedMap()
        block = block[key]

    return block


def _set_in_mapping(mapping: CommentedMap, key: str | int, value: Any, *, is_root: bool) -> None:
    """Set a key so that each comment stays above the key that it is about."""
    old_value = mapping.get(key)

    # ruamel stores the comment above the next key inside the old value, so it has to be attached to the new one.
    if comment := _comment_below(old_value):
        mapping[key] = _flow_style(value, lists=True)
        after_value = CommentToken(f"\n{comment}", CommentMark(0))
        mapping.ca.items[key] = [None, None, after_value, None]
        return

    # At the end of this section, a new key would stand below the comment that introduces the next section.
    # So it goes near the top, and always before the last key, with which ruamel stores that comment.
    if not is_root and key not in mapping and _comment_below(mapping):
        position = 1 if len(mapping) > 1 else 0
        mapping.insert(position, key, _flow_style(value))
        return

    was_list_on_one_line = isinstance(old_value, CommentedSeq) and bool(not old_value or old_value.fa.flow_style())
    mapping[key] = _flow_style(value, lists=was_list_on_one_line)


def _comment_below(block: Any) -> str:
    """Return the comment lines after a mapping or list; empty for any other value.

    They are about the next key, but ruamel stores them inside the block: at its end, inside its last value, or with its
    last entry.
    """
    if not block or not isinstance(block, CommentedMap | CommentedSeq):
        return ""

    if isinstance(block, CommentedMap):
        last_key = list(block)[-1]
        position = _AFTER_MAPPING_VALUE
    else:
        last_key = len(block) - 1
        position = _AFTER_LIST_ITEM

    comment = _comment_at_end(block) or _comment_below(block[last_key])
    if comment:
        return comment

    tokens = block.ca.items.get(last_key)
    if not tokens or not tokens[position]:
        return ""

    # The token starts with the rest of the line that the last entry is on.
    token_text: str = tokens[position].value
    _, _, lines_below = token_text.partition("\n")
    return lines_below


def _comment_at_end(block: CommentedMap | CommentedSeq) -> str:
    text = ""
    for token in block.ca.end or ():
        if token.value.startswith("#"):
            text += " " * token.column
        text += token.value

    return text


def _flow_style(value: Any, *, lists: bool = False) -> Any:
    """Put a mapping on one line, the usual style for secret references, and with ``lists`` also a list."""
    styled: CommentedMap | CommentedSeq
    if isinstance(value, dict):
        styled = CommentedMap(value)
    elif lists and isinstance(value, list):
        styled = CommentedSeq(value)
    else:
        return value

    styled.fa.set_flow_style()
    return styled
