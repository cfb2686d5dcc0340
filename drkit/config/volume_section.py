"""Models of the section ``volumes``: options for volumes. Every volume is backed up without an entry too."""

from __future__ import annotations

import re
from typing import Annotated, Self

from pydantic import AfterValidator, Field, model_validator

from drkit.common.values import Ref
from drkit.config.sections import Model, VaultNames
from drkit.config.time_formats import Seconds

_EXCLUDE = r"^/?[^/.\x00][^\x00]*$|^/?\.[^/.\x00][^\x00]*$"
"""After an optional slash, a pattern starts with a name such as ``cache`` or ``.cache``, never ``./`` or ``..``."""


class VolumeHooks(Model):
    """Shell commands that run once in a pod that mounts the volume, around the backup of its whole application."""

    before: str = ""
    """Runs before the dumps and the last read of the files. If it fails, the volume is not backed up."""
    after: str = ""
    """Runs afterwards, even if ``before`` or the backup fails, or drkit is killed. Each restore runs it too."""
    container: str | None = None
    """The container to run them in. Default: the first one that mounts the claim."""
    timeout: Annotated[Seconds, Field(gt=0)] = 60.0
    """How long each command may take."""


def is_exclude_pattern(pattern: str) -> bool:
    """Return whether a pattern is valid in ``exclude``."""
    return re.fullmatch(_EXCLUDE, pattern) is not None


def _require_relative_pattern(pattern: str) -> str:
    if not is_exclude_pattern(pattern):
        raise ValueError(f"expected a pattern that starts with a name in the volume's root, such as cache: {pattern!r}")
    return pattern


_ExcludePattern = Annotated[
    str, AfterValidator(_require_relative_pattern), Field(json_schema_extra={"pattern": _EXCLUDE})
]


class VolumeSelector(Model):
    """Options for one volume, or for those in a namespace."""

    claim: str | None = Field(default=None, pattern=r"^[^/]+/[^/]+$")
    """One volume, as ``NAMESPACE/NAME``. It is backed up even if an exception or its size would leave it out."""
    namespace: str | None = Field(default=None, min_length=1)
    """Selects the volumes of this namespace, instead of ``claim``."""
    exclude: list[_ExcludePattern] = []
    """Shell patterns for the paths to leave out, from the volume's root: ``cache``, ``*/previews``, ``**/*.tmp``."""
    hooks: VolumeHooks | None = None
    stop: bool = False
    """Freeze the application's pods while its dumps and the last changes of its files are read, for up to 300 s."""
    vaults: VaultNames | None = None
    """The vaults that each store the files. Default: the first of ``cluster.vaults``."""

    def selects(self, volume: Ref) -> bool:
        """Return whether the entry applies to a volume."""
        if self.claim is not None:
            return self.claim == str(volume)
        return self.namespace == volume.namespace

    @model_validator(mode="after")
    def _require_claim_or_namespace(self) -> Self:
        selects_one_claim = self.claim is not None and self.namespace is None
        selects_namespace = self.claim is None and self.namespace is not None
        if not (selects_one_claim or selects_namespace):
            raise ValueError("expected {claim: NAMESPACE/NAME} or {namespace: NAME}")

        return self


def volume_repositories_url(vault_url: str) -> str:
    """Return the address of the directory beside a vault that has one repository for each volume."""
    return f"{vault_url.rstrip('/')}-volumes"
