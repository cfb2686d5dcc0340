"""The steps that follow the load of a database server's dump in an undo, and give its accounts their passwords.

The server's image has created its accounts from variables such as ``MYSQL_PASSWORD``, which usually come from the
same Secret that the application reads. The server keeps a password when that Secret changes. So if the undo reverts the
Secret, a step gives the account the reverted password.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object, get_if_exists
from drkit.cluster.kube.resources import SECRETS
from drkit.common.clock import parse_timestamp
from drkit.common.errors import SourceFailed
from drkit.common.text_format import printable
from drkit.common.values import Ref
from drkit.config.command_section import CommandSourceConfig
from drkit.sources.commands.dump_readers import buffered
from drkit.sources.commands.dump_step import find_target_pod, source_config
from drkit.sources.commands.mongodb_users import MongoUser, read_users
from drkit.sources.commands.presets import Preset, find_preset
from drkit.sources.commands.secret_variables import SecretKey, find_password_origins, password_variables, read_passwords
from drkit.sources.objects.restore.refused_objects import attempted_changes
from drkit.sources.objects.restore.secret_passwords import (
    PasswordStep,
    possible_passwords,
    restored_secrets,
    restored_secrets_by_password,
    secret_values,
)
from drkit.steps.base import RestoreContext, StepCall
from drkit.steps.plan_contents import PlannedChange
from drkit.target.live_objects import LiveObjects
from drkit.vault.points.archive_reader import open_checked


class _DumpPasswordStep(PasswordStep):
    is_essential = False
    title = "give the accounts of {workload} the passwords that the restored Secrets have"

    workload: Ref

    @property
    def subject(self) -> str:
        return self.source

    @abstractmethod
    def _changed_accounts(self, context: RestoreContext) -> Iterator[str]:
        """Yield the accounts whose password the live Secret does not have."""

    @abstractmethod
    def _set_passwords(self, call: StepCall) -> None:
        """Change the accounts, or raise ``SourceFailed``."""

    def list_changes(self, context: RestoreContext) -> Iterator[PlannedChange]:
        for account in self._changed_accounts(context):
            yield PlannedChange(f"give {account} in {self.workload} its earlier password")

        for warning in self._describe_newer_secrets(context):
            yield PlannedChange(warning, is_warning=True)

    def run(self, call: StepCall) -> None:
        try:
            self._set_passwords(call)
        except SourceFailed as error:
            if error.transient:
                raise
            retry = "give its accounts the passwords in the restored Secrets, or the application cannot log in"
            call.partial(f"the passwords of {self.workload}", reason=error.message, retry=retry)

        for warning in self._describe_newer_secrets(call.context):
            call.warn(warning)

    def _entry(self, context: RestoreContext) -> CommandSourceConfig:
        return source_config(context, self.source, self.workload)

    def _preset(self, context: RestoreContext) -> Preset:
        return find_preset(self._entry(context).preset)

    def _find_origins(self, context: RestoreContext) -> dict[str, SecretKey]:
        get_object = partial(get_if_exists, context.shared(LiveObjects).api)
        return find_password_origins(self.workload, password_variables(self._entry(context)), get_object)

    def _describe_newer_secrets(self, context: RestoreContext) -> Iterator[str]:
        """Yield a warning for each Secret with a password that has changed since the dump, and is not restored."""
        dumped = context.sources[self.source].started
        if dumped is None or not self._preset(context).stores_passwords:
            return

        secrets = {Ref(self.workload.namespace, origin.secret) for origin in self._find_origins(context).values()}

        for secret in sorted(secrets.difference(restored_secrets(context))):
            live = _live_secret(context, secret)
            writers = fields.items(live, "metadata", "managedFields")
            if not any(_is_after(writer.get("time"), dumped) for writer in writers):
                continue

            way_on = f"undo both in one command, with {secret.namespace}/secret/{secret.name} as a further name"
            if _is_after(fields.text(live, "metadata", "creationTimestamp"), dumped):  # the backup may not have it
                way_on = "give its accounts the passwords in that Secret"

            yield (
                f"Secret {secret} has changed since the dump of {self.workload}, whose load may bring earlier"
                f" passwords back; if the application cannot log in, {way_on}"
            )


def _is_after(timestamp: str | None, moment: datetime) -> bool:
    return parse_timestamp(timestamp) > moment if timestamp else False


def _live_secret(context: RestoreContext, secret: Ref) -> Object | None:
    return context.shared(LiveObjects).get(secret.namespace, SECRETS.object_path(*secret))


class SetImagePasswords(_DumpPasswordStep):
    """Gives the account of each password variable the value in the restored Secret."""

    action = "dump-passwords"

    def known_passwords(self, context: RestoreContext) -> Collection[str]:
        return self._restored_passwords(context, self._find_origins(context)).values()

    def _changed_accounts(self, context: RestoreContext) -> Iterator[str]:
        origins = self._find_origins(context)

        for variable, password in self._restored_passwords(context, origins).items():
            origin = origins[variable]
            live = _live_secret(context, Ref(self.workload.namespace, origin.secret))
            if live and secret_values(live).get(origin.key, "").rstrip("\n") != password:
                yield f"the account of {variable}"

    def _set_passwords(self, call: StepCall) -> None:
        origins = self._find_origins(call.context)
        passwords = self._restored_passwords(call.context, origins)
        if not passwords:
            return

        attempted = attempted_changes(call.context)

        def is_reverted(origin: SecretKey) -> bool:
            paths = attempted.get(f"manifests/{self.workload.namespace}/secrets/{origin.secret}", ())
            return f"data.{origin.key}" in paths or f'data["{origin.key}"]' in paths

        changed = [variable for variable in passwords if is_reverted(origins[variable])]

        pod = find_target_pod(call, self._entry(call.context))
        if variables := pod.set_passwords(passwords, changed=changed):
            call.note(f"{self.workload}: the accounts of {', '.join(variables)} have the restored passwords")

    def _restored_passwords(self, context: RestoreContext, origins: Mapping[str, SecretKey]) -> dict[str, str]:
        preset = self._preset(context)
        if preset.stores_passwords:  # its script knows only the accounts of the image's own variables
            origins = {name: origin for name, origin in origins.items() if name in preset.password_variables}

        return read_passwords(origins, self.workload.namespace, restored_secrets(context))


@dataclass(frozen=True)
class _Login:
    """A user of the backup whose password a restored Secret has."""

    user: MongoUser
    secret: Ref
    password: str = field(repr=False)


class RestoreMongoUsers(_DumpPasswordStep):
    """Takes a user from the dump if a restored Secret has its password. MongoDB's tools cannot set a password."""

    action = "dump-users"

    def known_passwords(self, context: RestoreContext) -> Collection[str]:
        return {login.password for login in self._logins(context)}

    def _changed_accounts(self, context: RestoreContext) -> Iterator[str]:
        for login in self._logins(context):
            live = _live_secret(context, login.secret)
            if live and login.password not in possible_passwords(live):
                yield f"the user {printable(login.user.name)}"

    def _set_passwords(self, call: StepCall) -> None:
        if logins := self._logins(call.context):
            pod = find_target_pod(call, self._entry(call.context))
            pod.replace_users(b"".join(login.user.document for login in logins))

    def _logins(self, context: RestoreContext) -> list[_Login]:
        """Return the logins to restore.

        The pod's probes and the next backup log in to the database ``admin`` with the container's variables. So the
        users of that database go back only together with those.
        """
        logins = context.shared(_find_logins)[self.source]

        own_secrets = {Ref(self.workload.namespace, origin.secret) for origin in self._find_origins(context).values()}
        if own_secrets and own_secrets <= restored_secrets(context).keys():
            return logins
        return [login for login in logins if not login.user.name.startswith("admin.")]


def _find_logins(context: RestoreContext) -> Mapping[str, list[_Login]]:
    """Return the logins of each dump. A test takes some milliseconds, so the result is shared."""
    secrets = restored_secrets_by_password(context)

    logins: dict[str, list[_Login]] = {}
    for step in context.plan.steps_of(RestoreMongoUsers):
        is_given_up = step.source in context.given_up or step.source in context.request.give_up
        if is_given_up or not secrets:
            logins[step.source] = []
            continue

        source = context.sources[step.source]
        with open_checked(context.vaults[source.vault], source) as reader:
            logins[step.source] = [
                _Login(user, secret, password)
                for user in read_users(buffered(reader))
                for password, secret in secrets.items()
                if user.accepts(password)
            ]

    return logins
