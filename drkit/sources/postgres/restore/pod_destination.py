"""A PostgreSQL server in a workload's pod as the destination of a restore."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial

from drkit.cluster.kube.api import KubeClient
from drkit.common.errors import SourceFailed
from drkit.common.values import Ref
from drkit.config.model import Config
from drkit.config.sections import PodDatabase
from drkit.sources.commands.secret_variables import passwords_during_undo
from drkit.sources.commands.workload_pod import is_same_pod
from drkit.sources.postgres.client.pod_login import (
    PASSWORD_VARIABLES,
    OtherPasswords,
    RunningServer,
    find_primaries,
    prefer_claims,
)
from drkit.sources.postgres.details import PodServer
from drkit.sources.postgres.restore.target_database import InstanceServer, WatchedPodExec
from drkit.steps.base import StepCall


@dataclass(frozen=True, kw_only=True)
class PodDestination:
    """A database on the current primary of a workload. The login is found again each time, because it may change."""

    api: KubeClient
    entry: PodDatabase
    recorded: PodServer
    database: str
    application: str
    """The ``application_name`` of the sessions."""
    other_passwords: OtherPasswords = tuple

    @property
    def display_name(self) -> str:
        return f"{self.entry.workload}/{self.database}"

    def find_primary(self) -> RunningServer:
        return prefer_claims(find_primaries(self.api, self.entry, self.other_passwords), self.recorded.claims)

    def server(self) -> InstanceServer:
        primary = self.find_primary()
        client = primary.client
        runner = WatchedPodExec(self.api, partial(is_same_pod, self.api, primary.pod))

        return InstanceServer(
            runner, client.namespace, client.pod, self.database, application=self.application, server=client.server
        )

    def roles_with_needed_password(self) -> set[str]:
        """Return the role that drkit logs in as, if the server asks for its password."""
        client = self.find_primary().client
        without_password = replace(client, server=replace(client.server, password=""))

        with suppress(SourceFailed):
            without_password.connect().close()
            return set()

        return {client.server.user}


def login_settings(config: Config, recorded: PodServer, workload: Ref) -> PodDatabase:
    """Return how to find the server in ``workload``, whose namespace may be renamed.

    What ``drkit.yaml`` says now overrides what the backup has recorded, so that the user can correct a login.
    """
    entry = recorded.settings
    for configured in config.pod_databases:
        if configured.workload == entry.workload:
            entry = configured.model_copy(update={"container": configured.container or entry.container})

    return entry.model_copy(update={"workload": str(workload)})


def secret_passwords(call: StepCall, entry: PodDatabase) -> Iterator[str]:
    """Yield the values that the container's password variables have before and after an undo of their Secret."""
    for passwords in passwords_during_undo(call, entry.ref, (*PASSWORD_VARIABLES, entry.password_env)).values():
        yield from passwords
