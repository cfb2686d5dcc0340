"""Validate YAML files against a pydantic model. Errors name the file, line, column, key and expected value.

All errors are reported at once. Neither messages nor chained exceptions quote a value, which could be a misplaced
secret.

pydantic gives each error a *location*: the keys and list indexes that lead to it, mixed with the names of the union
members that it has tried. This module follows the location through the parsed file to find the line and column, and
through the model's JSON schema to find the keys that are allowed there.

For example, the location ``("databases", 0, "dsn-database", "name")`` is reported as the key ``databases.0.name``.
``dsn-database`` is a *tag*: it names a member of a union, and does not appear in the file.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from pydantic import BaseModel, ValidationError
from pydantic_core import ErrorDetails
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
"""drkit's wording for some of pydantic's types of errors."""

ModelT = TypeVar("ModelT", bound=BaseModel)


@dataclass(frozen=True)
class DocumentType:
    """The wording of error messages for one type of file.

    Attributes:
        noun: such as ``configuration``.
        example_keys: such as ``cluster, vaults and databases``.
        hint: where the format is documented.
        not_found_hint: what to do if the file does not exist.
        tags: parts of pydantic's error locations that are not keys in the file.
    """

    noun: str
    example_keys: str
    hint: str
    not_found_hint: str
    tags: Collection[str] = ()


class _Position(NamedTuple):
    """A place in a file. Lines and columns start at 1."""

    line: int
    column: int
    key: str
    """The keys that lead there, joined by dots. Empty for the document itself."""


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
        messages = _format_errors(path, document, error, kind, schema=model.model_json_schema())
        raise ConfigurationError("\n".join(messages), kind.hint) from None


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
    """Parse the text with the round-trip loader, whose collections know the line and column of each item."""
    try:
        document = safe_yaml.load(text, YAML(typ="rt", pure=True))
    except YAMLError as error:
        raise ConfigurationError(_format_syntax_error(path, text, error, kind)) from None

    if not isinstance(document, CommentedMap):
        raise ConfigurationError(f"{path}:1:1: expected keys such as {kind.example_keys}", kind.hint)
    return document


def _format_syntax_error(path: Path, text: str, error: YAMLError, kind: DocumentType) -> str:
    if isinstance(error, DuplicateKeyError):
        return f"{_locate(path, error.problem_mark)}: {_duplicated_key(error)}: duplicated key; expected each key once"

    if isinstance(error, safe_yaml.OutOfBounds):
        return f"{_locate(path, error.problem_mark)}: {error.problem}; expected a {kind.noun}"

    if isinstance(error, MarkedYAMLError):
        mark = error.problem_mark or error.context_mark
        problem = error.problem or error.context or "malformed"
        return f"{_locate(path, mark)}: {problem}; expected YAML"

    if isinstance(error, ReaderError):
        preceding_text = text[: error.position]
        line = preceding_text.count("\n") + 1
        column = len(preceding_text) - preceding_text.rfind("\n")
        code_point = ord(text[error.position])
        return f"{path}:{line}:{column}: control character U+{code_point:04X}; expected printable text"

    return f"{path}:1:1: {safe_yaml.summarize_error(error)}; expected YAML"


def _duplicated_key(error: DuplicateKeyError) -> str:
    """Return the first quoted text in the parser's message. The others are values, which must not be shown."""
    problem: str = error.problem or ""
    if '"' not in problem:
        return "a key"

    _, key, *_ = problem.split('"')
    return key


def _locate(path: Path, mark: Any) -> str:
    """Return ``FILE:LINE:COLUMN`` for a mark of the parser, which counts from 0."""
    if mark is None:
        return f"{path}:1:1"
    return f"{path}:{mark.line + 1}:{mark.column + 1}"


def _to_builtins(value: Any) -> Any:
    if isinstance(value, CommentedMap):
        return {str(key): _to_builtins(item) for key, item in value.items()}
    if isinstance(value, CommentedSeq):
        return [_to_builtins(item) for item in value]
    return value


def _format_errors(
    path: Path, document: CommentedMap, error: ValidationError, kind: DocumentType, schema: dict[str, Any]
) -> list[str]:
    """Return ``FILE:LINE:COLUMN: KEY: EXPECTATION`` for each problem, without repeats."""
    problems = error.errors(include_url=False, include_input=False)

    # Unknown keys come first: a typo also causes a missing key, and the typo is what the user must fix.
    unknown_keys = [problem for problem in problems if problem["type"] == "extra_forbidden"]
    other_problems = [problem for problem in problems if problem["type"] != "extra_forbidden"]

    messages = []
    for problem in unknown_keys + other_problems:
        location = _location_of(problem)
        line, column, key = _find_position(document, location, kind.tags)
        expectation = _describe_expectation(problem, location, schema)
        messages.append(f"{path}:{line}:{column}: {key or 'document'}: {expectation}")

    return list(dict.fromkeys(messages))


def _location_of(problem: ErrorDetails) -> list[Any]:
    # pydantic adds "[key]" if the key of a mapping is invalid, and not its value.
    location = [part for part in problem["loc"] if part != "[key]"]

    # If the key that selects a union's member is missing or has an unknown value, point to that key.
    if problem["type"].startswith("union_tag_"):
        location.append(problem["ctx"]["discriminator"].strip("'"))
    return location


def _describe_expectation(problem: ErrorDetails, location: list[Any], schema: dict[str, Any]) -> str:
    problem_type = problem["type"]

    if problem_type == "extra_forbidden":
        sibling_keys = _allowed_keys(schema, location[:-1])
        if sibling_keys:
            return f"unknown key; expected one of {', '.join(sibling_keys)}"

    if problem_type == "model_type":
        keys = _allowed_keys(schema, location)
        return f"{_EXPECTED['dict_type']}; the keys are {', '.join(keys)}"

    if problem_type == "union_tag_invalid":
        tags = problem["ctx"]["expected_tags"].replace("'", "")
        return f"expected one of {tags}"

    if problem_type == "union_tag_not_found":
        return _EXPECTED["missing"]

    return _EXPECTED.get(problem_type) or _as_expectation(problem["msg"])


def _as_expectation(message: str) -> str:
    """Reword a message of pydantic or of a validator so that it starts with "expected"."""
    message = message.removeprefix("Value error, ").replace("Input should be", "expected")
    if message.startswith("expected"):
        return message
    return f"expected: {message[0].lower()}{message[1:]}"


def _allowed_keys(root: dict[str, Any], location: list[Any]) -> list[str]:
    """Return the keys that the JSON schema allows at ``location``, across all members of a union."""
    variants = _schema_variants(root, root)

    for part in location:
        children: list[dict[str, Any]] = []
        for variant in variants:
            for child in _child_schemas(variant, part):
                children += _schema_variants(child, root)

        if children:  # otherwise the part names a member of a union, and leads no deeper
            variants = children

    return sorted({key for variant in variants for key in variant.get("properties", {})})


def _child_schemas(schema: dict[str, Any], part: str | int) -> list[dict[str, Any]]:
    """Return the schemas for the value at a key or list index."""
    if part in schema.get("properties", {}):
        return [schema["properties"][part]]
    if isinstance(part, int) and "items" in schema:
        return [schema["items"]]

    # What remains is a mapping whose keys the user chooses.
    candidates = [schema.get("additionalProperties"), *schema.get("patternProperties", {}).values()]
    return [candidate for candidate in candidates if isinstance(candidate, dict)]


def _schema_variants(schema: dict[str, Any], root: dict[str, Any]) -> list[dict[str, Any]]:
    """Resolve references and flatten unions into a list of schemas."""
    if "$ref" in schema:
        _, _, name = schema["$ref"].rpartition("/")
        return _schema_variants(root["$defs"][name], root)

    alternatives = [*schema.get("anyOf", ()), *schema.get("oneOf", ()), *schema.get("allOf", ())]
    if not alternatives:
        return [schema]
    return [variant for alternative in alternatives for variant in _schema_variants(alternative, root)]


def _find_position(document: CommentedMap, location: list[Any], tags: Collection[str]) -> _Position:
    """Return the position of the deepest part of ``location`` that the file has."""
    value: Any = document
    line = 0
    column = 0
    names: list[str] = []

    for depth, part in enumerate(location, 1):
        # A key can have the name of a tag. It is a key if the location ends with it, or can continue below it.
        is_last = depth == len(location)
        leads_deeper = isinstance(value, CommentedMap) and isinstance(value.get(part), CommentedMap | CommentedSeq)
        if part in tags and not is_last and not leads_deeper:
            continue

        if not isinstance(value, CommentedMap | CommentedSeq):
            break  # below a scalar, pydantic names only the members of a union

        names.append(str(part))
        if isinstance(value, CommentedMap) and part in value:
            line, column = value.lc.key(part)
        elif isinstance(value, CommentedSeq) and isinstance(part, int) and part < len(value):
            line, column = value.lc.item(part)
        else:
            break  # a missing key gets the position of its parent

        value = value[part]

    return _Position(line + 1, column + 1, key=".".join(names))
