"""The section ``command_sources`` of ``drkit.yaml``."""

from __future__ import annotations

from typing import Self

from pydantic import Field, model_validator

from drkit.common.config.sections import CLUSTER, Model, VaultNames
from drkit.common.values import Ref


class CustomCommands(Model):
    """A command that writes a dump to stdout, and one that restores it from stdin."""

    backup: list[str] = Field(min_length=1)
    """The program and arguments that write the dump to stdout."""
    restore: list[str] = Field(min_length=1)
    """The program and arguments that load the dump from stdin."""


class CommandSourceConfig(Model):
    """A dump that is created by a command in a workload's pod."""

    workload: str = Field(pattern=r"^[a-z0-9-]+/[a-z0-9][a-z0-9.-]*$")
    """The Deployment, StatefulSet or DaemonSet, as ``NAMESPACE/NAME``."""
    name: str | None = Field(default=None, pattern=r"^[a-z0-9][a-z0-9.-]*$")
    """Distinguishes several dumps of one workload."""
    container: str | None = None
    """The container that runs the commands, if the pod has several."""
    preset: str | None = None
    """The name of built-in dump and restore commands, such as ``mariadb`` or ``sqlite``, instead of ``commands``."""
    path: str | None = Field(default=None, pattern=r"^/[^\x00]+$")
    """The SQLite file in the container."""
    commands: CustomCommands | None = None
    vaults: VaultNames = [CLUSTER]
    """The vaults that each store a copy of the dump."""

    @model_validator(mode="after")
    def _require_preset_or_commands(self) -> Self:
        if (self.preset is None) == (self.commands is None):
            raise ValueError("expected either a preset or commands: {backup: […], restore: […]}")
        if (self.preset == "sqlite") != (self.path is not None):
            raise ValueError("expected preset: sqlite and the path of its file, or neither of them")
        return self

    @property
    def namespace(self) -> str:
        return Ref.parse(self.workload).namespace

    @property
    def source(self) -> str:
        """The name in recovery points."""
        return f"command/{self.workload}" + (f"/{self.name}" if self.name else "")
