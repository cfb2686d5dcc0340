"""The base classes of views. A view declares the fields that drkit reads, and where they are in the document.

For example, ``PodView.of(document).node`` is the document's ``spec.nodeName``::

    class PodView(ObjectView):
        resource = api_resource("v1", "pods", "Pod")

        node: str = at("spec.nodeName", default="")

Objects are untrusted: a field of the wrong type has its default, and an item of the wrong type is left out.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, ClassVar, Self, TypeVar

from pydantic import (
    AliasPath,
    BeforeValidator,
    ConfigDict,
    Field,
    OnErrorOmit,
    ValidationError,
    ValidatorFunctionWrapHandler,
    field_validator,
)
from pydantic.alias_generators import to_camel
from pydantic_core import PydanticUseDefault

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, Object, Resource, get_if_exists, list_if_served
from drkit.common.values import Ref, Timestamp, Value

T = TypeVar("T")

Items = tuple[OnErrorOmit[T], ...]
"""A list without its malformed items."""
Strings = dict[str, OnErrorOmit[str]]
"""A mapping without the entries whose value is not a string."""
IsSet = Annotated[bool, BeforeValidator(bool)]
"""Whether a field has a value that is not empty."""


def at(path: str, *, default: T) -> T:
    """Declare a field by its path in the document, such as ``spec.nodeName``."""
    return Field(default=default, validation_alias=AliasPath(*path.split(".")))


def api_resource(api_version: str, plural: str, kind: str, *, namespaced: bool = True) -> Resource:
    """Declare where the API serves the objects of a view. ``api_version`` has the form ``v1`` or ``apps/v1``."""
    group, _, version = api_version.rpartition("/")
    return Resource(group, version, plural, kind, namespaced=namespaced, verbs=frozenset())


class View(Value):
    """A part of an object. A field without ``at`` is read from the key with its name in camel case."""

    model_config = ConfigDict(alias_generator=to_camel, validate_by_name=True)

    @classmethod
    def of(cls, document: object) -> Self:
        """Return the view of a document of any shape.

        A field is read only from its declared place. A stray key ``node`` in a pod does not fill ``PodView.node``.
        """
        return cls.model_validate(document if isinstance(document, dict) else {}, by_name=False)

    @field_validator("*", mode="wrap")
    @classmethod
    def _default_if_malformed(cls, value: object, validate: ValidatorFunctionWrapHandler) -> object:
        try:
            return validate(value)
        except ValidationError:
            raise PydanticUseDefault from None


class StatusCondition(View):
    """An entry of ``status.conditions``."""

    type: str = ""
    status: str = ""
    """The text ``True``, ``False`` or ``Unknown``."""
    message: str = ""
    last_transition_time: Timestamp | None = None


class ObjectView(View):
    """The fields that all objects have."""

    resource: ClassVar[Resource]

    namespace: str = at("metadata.namespace", default="")
    name: str = at("metadata.name", default="")
    labels: Strings = at("metadata.labels", default={})
    annotations: Strings = at("metadata.annotations", default={})
    conditions: Items[StatusCondition] = at("status.conditions", default=())

    @classmethod
    def read_all(cls, api: KubeApi) -> list[Self]:
        """Return all objects of this kind in all namespaces; none if the cluster does not serve the kind."""
        return [cls.of(document) for document in list_if_served(api, cls.resource.path)]

    @classmethod
    def read(cls, api: KubeApi, ref: Ref) -> Self | None:
        """Return one object, or None if it does not exist."""
        try:
            path = cls.resource.object_path(*ref)
        except ValueError:  # another object may refer to an impossible name
            return None

        document = get_if_exists(api, path)
        return None if document is None else cls.of(document)

    @property
    def ref(self) -> Ref:
        return Ref(self.namespace, self.name)

    @property
    def subject(self) -> str:
        """The kind and name for messages, such as ``Deployment kube-system/coredns``."""
        return f"{self.resource.kind} {self.ref}"

    @property
    def ready(self) -> bool:
        """Whether the condition ``Ready`` is true. Always false for a kind that has no such condition."""
        return self.condition("Ready").status == "True"

    def condition(self, name: str) -> StatusCondition:
        """Return a condition. Its status is empty if the object does not report it."""
        for entry in self.conditions:
            if entry.type == name:
                return entry

        return StatusCondition()


class LabelSelector(View):
    """Selects objects by their labels. An empty selector matches all."""

    match_labels: Strings = Field(default={})
    match_expressions: Items[Object] = ()

    @property
    def is_empty(self) -> bool:
        return not (self.match_labels or self.match_expressions)

    def matches(self, labels: Mapping[str, str]) -> bool:
        """Return whether the labels meet every requirement. An expression with an unknown operator is never met."""
        selector = {"matchLabels": self.match_labels, "matchExpressions": list(self.match_expressions)}
        return fields.selector_matches(selector, labels)
