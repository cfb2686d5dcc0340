"""Declared data: the base class of results and stored records, and their types for times and names.

The type is the format. A time is a ``datetime`` and a namespaced name is a ``Ref``; they become text only in JSON.
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from functools import cache
from typing import Annotated, Any, NamedTuple, Self, TypeVar, cast

from pydantic import AfterValidator, BaseModel, ConfigDict, PlainSerializer, TypeAdapter
from pydantic_core import CoreSchema, PydanticSerializationError, core_schema, to_jsonable_python

from drkit.common.clock import format_timestamp, format_timestamp_ms, to_utc

T = TypeVar("T")

Timestamp = Annotated[datetime, AfterValidator(to_utc), PlainSerializer(format_timestamp, str)]
"""A time in UTC. In JSON it has whole seconds."""
PreciseTimestamp = Annotated[datetime, AfterValidator(to_utc), PlainSerializer(format_timestamp_ms, str)]
"""A time in UTC. In JSON it has milliseconds."""
ExactTimestamp = Annotated[datetime, AfterValidator(to_utc)]
"""A time in UTC. In JSON it has microseconds."""


class Value(BaseModel):
    """An immutable record that is stored or shown as JSON. Use a dataclass for a value that is neither."""

    # A command uses few of the classes that it imports, so each builds its validator on first use.
    model_config = ConfigDict(frozen=True, defer_build=True, hide_input_in_errors=True)

    def replace(self, **changes: Any) -> Self:
        """Return a new record with other values in some fields. The values are not validated.

        Raises:
            TypeError: the record has no such field.
        """
        unknown_fields = changes.keys() - type(self).model_fields.keys()
        if unknown_fields:
            raise TypeError(f"{type(self).__name__} has no field {', '.join(sorted(unknown_fields))}")

        return self.model_copy(update=changes)


class Ref(NamedTuple):
    """The name of a Kubernetes object. As text it is ``NAMESPACE/NAME``, or ``NAME`` without a namespace."""

    namespace: str
    name: str

    @classmethod
    def parse(cls, text: str) -> Ref:
        """Split a text at its first slash. Without a slash, the namespace is empty."""
        namespace, separator, name = text.partition("/")
        if not separator:
            return cls(namespace="", name=text)
        return cls(namespace, name)

    def __str__(self) -> str:
        return f"{self.namespace}/{self.name}" if self.namespace else self.name

    @classmethod
    def __get_pydantic_core_schema__(cls, *_: object) -> CoreSchema:
        """Make pydantic accept a ``Ref`` or its text, and always write the text."""
        from_text = core_schema.no_info_after_validator_function(cls.parse, core_schema.str_schema())
        return core_schema.union_schema(
            [core_schema.is_instance_schema(cls), from_text],
            serialization=core_schema.to_string_ser_schema(when_used="always"),
        )


def to_document(value: object, declared: Any = None) -> Any:
    """Return a value as JSON data. A list or dictionary of ``Ref`` or of times needs its ``declared`` type."""
    declared = declared or type(value)

    try:
        python_data = _adapter(declared).dump_python(value, by_alias=True)
    except PydanticSerializationError as error:
        _raise_wrapped_interrupt(error)
        raise

    return _to_json_types(python_data)


def _raise_wrapped_interrupt(error: BaseException) -> None:
    """Pass on a signal that has arrived in a serializer. pydantic wraps whatever a serializer raises."""
    if isinstance(error, KeyboardInterrupt):
        raise KeyboardInterrupt from error
    if error.__cause__:
        _raise_wrapped_interrupt(error.__cause__)


def _to_json_types(data: object) -> Any:
    """Convert data as pydantic's JSON mode does. That mode would change a key that is a file name in invalid UTF-8."""
    if data is None or type(data) in {str, int, float, bool}:
        return data
    if isinstance(data, Mapping):
        return {str(_to_json_types(key)): _to_json_types(item) for key, item in data.items()}
    if isinstance(data, list | tuple):
        return [_to_json_types(item) for item in data]
    return to_jsonable_python(data)


def from_document(declared: type[T], document: object) -> T:
    """Return JSON data as a value of the declared type; raise ``ValueError`` if it does not fit."""
    value: T = _adapter(cast("Any", declared)).validate_python(document)
    return value


@cache
def _adapter(declared: Any) -> TypeAdapter[Any]:
    return TypeAdapter(declared)
