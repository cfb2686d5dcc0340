"""The Secrets from which a database server's pod takes its passwords, and their values during an undo."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from functools import partial

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object, get_if_exists
from drkit.cluster.kube.resources import SECRETS
from drkit.cluster.workloads.pod_specs import pod_spec
from drkit.common.values import Ref
from drkit.config.command_section import CommandSourceConfig
from drkit.sources.commands.presets import find_preset
from drkit.sources.commands.server_options import requirepass_variables
from drkit.sources.commands.workload_pod import OtherPasswords, find_workloads
from drkit.sources.objects.restore.running_cluster import find_final_differences
from drkit.sources.objects.restore.secret_passwords import restored_secrets, secret_values
from drkit.steps.base import StepCall
from drkit.target.admin_api import admin_api


@dataclass(frozen=True)
class SecretKey:
    """One value of a Secret in the workload's namespace."""

    secret: str
    key: str


def password_variables(entry: CommandSourceConfig) -> list[str | None]:
    """Return the variables from which the server of a command source may take a password."""
    return [*find_preset(entry.preset).password_variables, entry.password_env]


def find_password_origins(
    workload: Ref, names: Iterable[str | None], get_object: Callable[[str], Object | None]
) -> dict[str, SecretKey]:
    """Return where the live workload takes each of its password variables from."""
    pod = pod_spec(next(find_workloads(workload, get_object), {}))

    def list_keys(secret: str) -> Collection[str]:
        return fields.mapping(get_object(SECRETS.object_path(workload.namespace, secret)), "data")

    variables = list(names)
    for container in fields.items(pod, "containers"):
        variables += requirepass_variables(container)

    origins = find_secret_variables(pod, list_keys)
    return {name: origins[name] for name in variables if name and name in origins}


def read_passwords(origins: Mapping[str, SecretKey], namespace: str, secrets: Mapping[Ref, Object]) -> dict[str, str]:
    """Return the value that these Secrets give to each variable, if it fits into one line."""
    passwords = {}
    for variable, origin in origins.items():
        secret = secrets.get(Ref(namespace, origin.secret), {})
        password = secret_values(secret).get(origin.key, "").rstrip("\n")
        if password and "\n" not in password:
            passwords[variable] = password

    return passwords


def passwords_during_undo(call: StepCall, workload: Ref, names: Iterable[str | None]) -> OtherPasswords:
    """Return the values of each password variable before and after an undo of its Secret.

    The container and the server do not change at the same moment. A mounted Secret changes before the load, and so does
    the variable of a new pod. A MongoDB replica set gets its earlier users in the middle of the load.
    """
    restored = restored_secrets(call.context) if call.context.policies.swaps_live_data else {}
    if not restored:
        return {}

    replaced = {
        Ref(difference.entry.namespace, difference.entry.name): difference.live
        for difference in find_final_differences(call)
        if difference.live and difference.entry.kind.kind == SECRETS.kind
    }
    origins = find_password_origins(workload, names, partial(get_if_exists, admin_api(call)))

    passwords: dict[str, list[str]] = {}
    for secrets in (replaced, restored):
        for variable, password in read_passwords(origins, workload.namespace, secrets).items():
            passwords.setdefault(variable, []).append(password)

    return passwords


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
