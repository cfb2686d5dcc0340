"""Validate YAML files against a pydantic model. Errors name the file, line, column, key and expected value.

All errors are reported at once. Neither messages nor chained exceptions quote a value, which could be a misplaced
secret.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

from pydantic import BaseModel, ValidationError
from ruamel.yaml import YAML
from ruamel.yaml.comments import CommentedMap, CommentedSeq
from ruamel.yaml.constructor import DuplicateKeyError
from ruamel.yaml.error import MarkedYAMLError, YAMLError
from ruamel.yaml.reader import ReaderError

from drkit.common import safe_yaml
from drkit.common.errors import ConfigurationError

_MAX_FILE_BYTES = 1024 * 1024

_EXPECTED = {
    "extra_forbidden": "unknown key; expected one of the documented keys",
    "missing": "missing; this key is required",
    "dict_type": "expected keys with values, as in {KEY: VALUE}",
    "model_attributes_type": "expected keys with values, as in {KEY: VALUE}",
    "list_type": "expected a list, as in [A, B] or lines that start with -",
    "tuple_type": "expected a list, as in [A, B] or lines that start with -",
    "path_type": "expected the path of a file",
}
ModelT = TypeVar("ModelT", bound=BaseModel)


@dataclass(frozen=True)
class DocumentType:
    """The wording of error messages for one type of file.

    Attributes:
        noun: such as ``configuration``.
        example_keys: such as ``cluster, vaults and databases``.
        hint: where the format is documented.
        tags: parts of pydantic's error locations that are not keys in the file.
    """

    noun: str
    example_keys: str
    hint: str
    not_found_hint: str
    tags: Collection[str] = ()


def load(path: Path, kind: DocumentType, model: type[ModelT]) -> ModelT:
    """Read and validate a file.

    Raises:
        ConfigurationError: the file is unreadable or invalid.
    """
    return validate(path, read_text(path, kind), kind, model)


def validate(path: Path, text: str, kind: DocumentType, model: type[ModelT]) -> ModelT:
    """Validate ``text`` like ``load``, using ``path`` only in error messages."""
    document = _parse(path, text, kind)
    try:
        return model.model_validate(_to_builtins(document))
    except ValidationError as error:
        schema = model.model_json_schema()
        raise ConfigurationError("\n".join(_format_errors(path, document, error, kind, schema)), kind.hint) from None


def read_text(path: Path, kind: DocumentType) -> str:
    """Return the text of a file.

    Raises:
        ConfigurationError: the file is unreadable, too large or not UTF-8.
    """
    try:
        with path.open("rb") as file:
            raw = file.read(_MAX_FILE_BYTES + 1)
        if len(raw) > _MAX_FILE_BYTES:
            raise ConfigurationError(f"{path}:1:1: larger than {_MAX_FILE_BYTES} bytes; expected a {kind.noun} file")
        return raw.decode()
    except FileNotFoundError as error:
        raise ConfigurationError(f"{path}: no such file", kind.not_found_hint) from error
    except UnicodeDecodeError:
        raise ConfigurationError(f"{path}:1:1: expected text in UTF-8") from None
    except OSError as error:
        raise ConfigurationError(f"{path}: cannot be read: {error.strerror}") from error


def _parse(path: Path, text: str, kind: DocumentType) -> CommentedMap:
    try:
        document = safe_yaml.load(text, YAML(typ="rt", pure=True))
    except DuplicateKeyError as error:
        mark = error.problem_mark
        name = (error.problem or "").split('"')[1] if '"' in (error.problem or "") else "a key"
        raise ConfigurationError(f"{_locate(path, mark)}: {name}: duplicated key; expected each key once") from None
    except safe_yaml.OutOfBounds as error:
        raise ConfigurationError(
            f"{_locate(path, error.problem_mark)}: {error.problem}; expected a {kind.noun}"
        ) from None
    except MarkedYAMLError as error:
        problem = error.problem or error.context or "malformed"
        raise ConfigurationError(
            f"{_locate(path, error.problem_mark or error.context_mark)}: {problem}; expected YAML"
        ) from None
    except ReaderError as error:
        before = text[: error.position]
        line = before.count("\n") + 1
        column = len(before) - before.rfind("\n")
        raise ConfigurationError(
            f"{path}:{line}:{column}: control character U+{ord(text[error.position]):04X}; expected printable text"
        ) from None
    except YAMLError as error:
        reason = (str(error).splitlines() or ["malformed"])[0]
        raise ConfigurationError(f"{path}:1:1: {reason}; expected YAML") from None
    if not isinstance(document, CommentedMap):
        raise ConfigurationError(f"{path}:1:1: expected keys such as {kind.example_keys}", kind.hint)
    return document


def _locate(path: Path, mark: Any) -> str:
    return f"{path}:1:1" if mark is None else f"{path}:{mark.line + 1}:{mark.column + 1}"


def _to_builtins(node: Any) -> Any:
    if isinstance(node, CommentedMap):
        return {str(key): _to_builtins(value) for key, value in node.items()}
    if isinstance(node, CommentedSeq):
        return [_to_builtins(value) for value in node]
    return node


def _format_errors(
    path: Path, document: CommentedMap, error: ValidationError, kind: DocumentType, schema: dict[str, Any]
) -> list[str]:
    messages = []
    details = error.errors(include_url=False, include_input=False)
    # Unknown keys come first: a typo also causes a missing key, and the typo is what the user must fix.
    for detail in sorted(details, key=lambda detail: detail["type"] != "extra_forbidden"):
        location = [part for part in detail["loc"] if part != "[key]"]
        expected = _EXPECTED.get(detail["type"]) or _as_expectation(detail["msg"])
        if detail["type"] == "extra_forbidden" and (allowed := _allowed_keys(schema, location[:-1])):
            expected = f"unknown key; expected one of {', '.join(allowed)}"
        if detail["type"] == "model_type":
            expected = f"{_EXPECTED['dict_type']}; the keys are {', '.join(_allowed_keys(schema, location))}"
        if detail["type"].startswith("union_tag_"):
            # The union's discriminator is missing or has an unknown value.
            location.append(detail["ctx"]["discriminator"].strip("'"))
            expected = _EXPECTED["missing"]
            if detail["type"] == "union_tag_invalid":
                expected = f"expected one of {detail['ctx']['expected_tags'].replace(chr(39), '')}"
        line, column, key = _position(document, location, kind.tags)
        messages.append(f"{path}:{line}:{column}: {key or 'document'}: {expected}")
    return list(dict.fromkeys(messages))


def _allowed_keys(root: dict[str, Any], location: list[Any]) -> list[str]:
    """Return the keys that the JSON schema allows at ``location``, across all members of a union."""
    variants = _schema_variants(root, root)
    for part in location:
        children: list[dict[str, Any]] = []
        for variant in variants:
            if part in variant.get("properties", {}):
                children += _schema_variants(variant["properties"][part], root)
            elif isinstance(part, int) and "items" in variant:
                children += _schema_variants(variant["items"], root)
            else:  # a mapping with user-defined keys
                value_schemas = [variant.get("additionalProperties"), *variant.get("patternProperties", {}).values()]
                children += [
                    child
                    for schema in value_schemas
                    if isinstance(schema, dict)
                    for child in _schema_variants(schema, root)
                ]
        variants = children or variants  # the location may also name a union member
    return sorted({key for variant in variants for key in variant.get("properties", {})})


def _schema_variants(schema: dict[str, Any], root: dict[str, Any]) -> list[dict[str, Any]]:
    """Resolve references and flatten unions into a list of schemas."""
    if "$ref" in schema:
        return _schema_variants(root["$defs"][schema["$ref"].rpartition("/")[2]], root)
    alternatives = [*schema.get("anyOf", ()), *schema.get("oneOf", ()), *schema.get("allOf", ())]
    if not alternatives:
        return [schema]
    return [variant for alternative in alternatives for variant in _schema_variants(alternative, root)]


def _as_expectation(message: str) -> str:
    message = message.removeprefix("Value error, ").replace("Input should be", "expected")
    return message if message.startswith("expected") else f"expected: {message[0].lower()}{message[1:]}"


def _position(document: CommentedMap, location: list[Any], tags: Collection[str]) -> tuple[int, int, str]:
    """Return the 1-based line and column of the deepest part of ``location`` in the file, and its dotted name."""
    node: Any = document
    line = 0
    column = 0
    names: list[str] = []
    for depth, part in enumerate(location, 1):
        is_collection = isinstance(node, CommentedMap) and isinstance(node.get(part), CommentedMap | CommentedSeq)
        if part in tags and depth < len(location) and not is_collection:
            continue
        if isinstance(node, CommentedMap) and part in node:
            line, column = node.lc.key(part)
        elif isinstance(node, CommentedSeq) and isinstance(part, int) and part < len(node):
            line, column = node.lc.item(part)
        elif isinstance(node, CommentedMap | CommentedSeq):
            names.append(str(part))  # a missing key: use the position of its parent
            break
        else:
            break  # pydantic names union members here; the file has no such part
        names.append(str(part))
        node = node[part]
    return line + 1, column + 1, ".".join(names)
