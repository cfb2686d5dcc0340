"""The step that follows the load of a database server's dump in an undo: passwords, and what the load has left.

The server's image has created its accounts from variables such as ``POSTGRES_PASSWORD``, which usually come from the
same Secret that the application reads. The server keeps a password when that Secret changes. So if the undo reverts the
Secret, this step gives the account the reverted password. The server's pod must not be restarted before that.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from functools import partial

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object, get_if_exists
from drkit.common.clock import parse_timestamp
from drkit.common.errors import SourceFailed
from drkit.common.text_format import join_truncated
from drkit.common.values import Ref
from drkit.sources.commands.details import CommandDetails
from drkit.sources.commands.presets import Preset, find_preset
from drkit.sources.commands.workload_pod import find_workload_pod, find_workloads
from drkit.sources.k3s.restore.stale_objects import SECRETS
from drkit.sources.objects.restore.refused_objects import attempted_changes
from drkit.sources.objects.restore.secret_passwords import PasswordStep, restored_secrets, secret_values
from drkit.sources.objects.restore.workloads import pod_spec
from drkit.steps.base import RestoreContext, StepCall
from drkit.steps.plan_contents import PlannedChange
from drkit.steps.results import StepResult
from drkit.steps.saved_state import saved_sources
from drkit.target.admin_api import admin_api
from drkit.target.live_objects import LiveObjects

_MAX_LISTED = 5

_GetObject = Callable[[str], Object | None]


@dataclass(frozen=True)
class SecretKey:
    """One value of a Secret in the workload's namespace."""

    secret: str
    key: str


class CompleteDumpUndo(PasswordStep):
    """Sets the passwords of the image's accounts, and names the databases and collections that were added since."""

    action = "complete-dump"
    is_essential = False
    title = "give the accounts of {workload} the passwords that the restored Secrets have"

    workload: Ref

    @property
    def subject(self) -> str:
        return self.source

    def known_passwords(self, context: RestoreContext) -> Collection[str]:
        origins = self._find_origins(context, partial(get_if_exists, context.shared(LiveObjects).api))
        return self._restored_passwords(context, origins).values()

    def list_changes(self, context: RestoreContext) -> Iterator[PlannedChange]:
        get_object = partial(context.shared(LiveObjects).get, self.workload.namespace)
        origins = self._find_origins(context, get_object)

        for variable, password in self._restored_passwords(context, origins).items():
            origin = origins[variable]
            live = get_object(self._secret_path(origin.secret))
            if live and secret_values(live).get(origin.key, "").rstrip("\n") != password:
                yield PlannedChange(f"give the account of {variable} in {self.workload} its earlier password")

        for warning in self._describe_newer_secrets(context, origins, get_object):
            yield PlannedChange(warning, is_warning=True)

    def run(self, call: StepCall) -> StepResult:
        get_object = partial(get_if_exists, admin_api(call))
        origins = self._find_origins(call.context, get_object)

        if passwords := self._restored_passwords(call.context, origins):
            self._set_passwords(call, passwords, origins)
        for warning in self._describe_newer_secrets(call.context, origins, get_object):
            call.warn(warning)

        saved = call.context.shared(saved_sources).get(self.source)
        added = find_added_data(CommandDetails.of(call.source), CommandDetails.of(saved)) if saved else []
        if added:
            call.warn(
                f"{self.source}: kept what was added since the backup: {join_truncated(added, _MAX_LISTED)};"
                " drop it if you do not need it"
            )

        return StepResult(unverified=bool(added))

    def _set_passwords(self, call: StepCall, passwords: Mapping[str, str], origins: Mapping[str, SecretKey]) -> None:
        attempted = attempted_changes(call.context)

        def is_reverted(origin: SecretKey) -> bool:
            paths = attempted.get(f"manifests/{self.workload.namespace}/secrets/{origin.secret}", ())
            return f"data.{origin.key}" in paths or f'data["{origin.key}"]' in paths

        changed = [variable for variable in passwords if is_reverted(origins[variable])]

        entry = CommandDetails.of(call.source).settings
        configured = (item for item in call.context.config.command_sources if item.source == self.source)
        try:
            pod = find_workload_pod(admin_api(call), next(configured, entry))
            variables = pod.set_passwords(passwords, changed=changed)
        except SourceFailed as error:
            if error.transient:
                raise
            retry = f"give its accounts the passwords in {', '.join(passwords)}, or the application cannot log in"
            call.partial(f"the passwords of {self.workload}", reason=error.message, retry=retry)
            return

        if variables:
            call.note(f"{self.workload}: the accounts of {', '.join(variables)} have the restored passwords")

    def _preset(self, context: RestoreContext) -> Preset:
        return find_preset(CommandDetails.of(context.sources[self.source]).preset_name)

    def _secret_path(self, name: str) -> str:
        return SECRETS.object_path(self.workload.namespace, name)

    def _find_origins(self, context: RestoreContext, get_object: _GetObject) -> dict[str, SecretKey]:
        """Return where the live workload takes each of the preset's password variables from."""
        workload = next(find_workloads(self.workload, get_object), {})

        def list_keys(secret: str) -> Collection[str]:
            return fields.mapping(get_object(self._secret_path(secret)), "data")

        origins = find_secret_variables(pod_spec(workload), list_keys)
        return {name: origins[name] for name in self._preset(context).password_variables if name in origins}

    def _restored_passwords(self, context: RestoreContext, origins: Mapping[str, SecretKey]) -> dict[str, str]:
        """Return the password that the undo gives to each variable, if the preset can set it."""
        if not self._preset(context).sets_passwords:
            return {}

        secrets = restored_secrets(context)
        passwords = {}
        for variable, origin in origins.items():
            secret = secrets.get(Ref(self.workload.namespace, origin.secret), {})
            password = secret_values(secret).get(origin.key, "").rstrip("\n")
            if password and "\n" not in password:
                passwords[variable] = password

        return passwords

    def _describe_newer_secrets(
        self, context: RestoreContext, origins: Mapping[str, SecretKey], get_object: _GetObject
    ) -> Iterator[str]:
        """Yield a warning for each Secret with a password that has changed since the dump, and is not restored."""
        dumped = context.sources[self.source].started
        restored = restored_secrets(context)

        for name in sorted({origin.secret for origin in origins.values()}):
            secret = Ref(self.workload.namespace, name)
            writers = fields.items(get_object(self._secret_path(name)), "metadata", "managedFields")
            times = [parse_timestamp(writer["time"]) for writer in writers if writer.get("time")]

            is_newer = dumped is not None and any(time > dumped for time in times)
            if is_newer and secret not in restored:
                yield (
                    f"Secret {secret} has changed since the dump of {self.workload}, whose load may bring earlier"
                    " passwords back; if the application cannot log in, undo both in one command, with"
                    f" {secret.namespace}/secret/{name} as a further name"
                )


def find_secret_variables(pod: Object, list_keys: Callable[[str], Collection[str]]) -> dict[str, SecretKey]:
    """Return the variables of a pod's spec that come from a Secret. ``NAME_FILE`` in a mounted Secret counts as NAME.

    Args:
        list_keys: returns the keys of the Secret with a name.
    """
    origins: dict[str, SecretKey] = {}
    for container in fields.items(pod, "containers"):
        for source in fields.items(container, "envFrom"):
            if secret := fields.text(source, "secretRef", "name"):
                origins |= {fields.text(source, "prefix") + key: SecretKey(secret, key) for key in list_keys(secret)}

        files = _mounted_keys(pod, container, list_keys)
        for variable in fields.items(container, "env"):
            name = fields.text(variable, "name")
            if reference := fields.mapping(variable, "valueFrom", "secretKeyRef"):
                origins[name] = SecretKey(reference["name"], reference["key"])
            elif name.endswith("_FILE") and variable.get("value") in files:
                origins[name.removesuffix("_FILE")] = files[variable["value"]]

    return origins


def _mounted_keys(pod: Object, container: Object, list_keys: Callable[[str], Collection[str]]) -> dict[str, SecretKey]:
    """Return the value of a Secret behind each path in a container."""
    volumes = {volume["name"]: fields.mapping(volume, "secret") for volume in fields.items(pod, "volumes")}

    files = {}
    for mount in fields.items(container, "volumeMounts"):
        volume = volumes.get(mount["name"])
        if not volume:
            continue

        secret = volume["secretName"]
        keys_by_file = {item["path"]: item["key"] for item in fields.items(volume, "items")}
        directory = mount["mountPath"].rstrip("/")

        for file, key in (keys_by_file or {key: key for key in list_keys(secret)}).items():
            path = directory if mount.get("subPath") == file else f"{directory}/{file}"
            files[path] = SecretKey(secret, key)

    return files


def find_added_data(backup: CommandDetails, saved: CommandDetails) -> list[str]:
    """Return the databases, or MongoDB's collections, that the saved state has and a load of the backup leaves alone.

    A load replaces each SQL database that the dump has. A database without tables is not counted.
    """
    if backup.preset_name == "mongodb":
        return sorted(saved.counts.keys() - backup.counts.keys())

    def databases(details: CommandDetails) -> set[str]:
        return {table.partition(".")[0] for table in details.counts}

    return sorted(databases(saved) - databases(backup))
