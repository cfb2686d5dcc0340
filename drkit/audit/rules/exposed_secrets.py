"""The rule for secrets in ConfigMaps. Findings contain keys, never values."""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Final

from drkit.audit.rules.rule import MEDIUM, AuditRule, Finding, Fix, RuleInput, runbook_path, shell_command
from drkit.cluster.kube import fields

if TYPE_CHECKING:
    from collections.abc import Iterator

    from drkit.cluster.kube.api import Object


_RUNBOOK: Final = runbook_path("secrets")
_SECRET_WORDS: Final = r"(password|passwd|passphrase|secret|(?:api|private|access)[_.-]?key|token)"  # noqa: S105 - not a secret
_SECRET_NAME: Final = re.compile(rf"(?i)(^|[^a-z]){_SECRET_WORDS}$")
_SECRET_ASSIGNMENT: Final = re.compile(rf"(?im)^\s*[\w.-]*{_SECRET_WORDS}\s*[:=]\s*['\"]?[^\s'\"$<{{]{{6,}}")
_PRIVATE_KEY: Final = re.compile(r"-----BEGIN (?:[A-Z]+ )?PRIVATE KEY-----")
_URL_WITH_PASSWORD: Final = re.compile(r"[a-z][a-z0-9+.-]*://[^\s/:@]+:[^\s/@$<{]+@")
_REFERENCE: Final = re.compile(r"^\s*(\$|<|\{|/|file:|env:|$)")
_INVALID_NAME_CHARACTERS: Final = re.compile(r"[^a-z0-9.-]+")
_MAX_SCAN_LENGTH: Final = 1024 * 1024


def _describe_secret(key: str, value: str) -> str:
    """Return the kind of secret that a value appears to hold, or an empty string."""
    if _PRIVATE_KEY.search(value):
        return "a private key"
    if _URL_WITH_PASSWORD.search(value):
        return "a URL with a password"
    if _SECRET_NAME.search(key) and not _REFERENCE.match(value):
        return "a value that is named like a secret"
    return "a setting that is named like a secret" if _SECRET_ASSIGNMENT.search(value) else ""


def _check_config_maps(context: RuleInput) -> Iterator[Finding]:
    """Report the keys that hold secrets, never their values."""
    for config_map in context.snapshot.objects("configmaps"):
        for key, value in sorted(fields.mapping(config_map, "data").items()):
            description = _describe_secret(key, value[:_MAX_SCAN_LENGTH]) if isinstance(value, str) else ""
            if description:
                yield Finding(
                    f"ConfigMap {fields.qualified_name(config_map)}",
                    f"key {key!r} holds {description}: every account that can read ConfigMaps can see it",
                    Fix(
                        "copy it to a Secret (first command), update the workloads that use it, remove it from "
                        "the ConfigMap (second command), then rotate the exposed value",
                        commands=_move_to_secret_commands(config_map, key),
                    ),
                    data="everything that the secret gives access to",
                )


def _move_to_secret_commands(config_map: Object, key: str) -> tuple[str, ...]:
    """Pass the value through a pipe to keep it out of the process list."""
    namespace_args = ("--namespace", fields.namespace(config_map))
    name = fields.name(config_map)
    template = f"go-template={{{{index .data {json.dumps(key)}}}}}"
    read = shell_command("kubectl", "get", "configmap", name, *namespace_args, "--output", template)
    secret = f"{name}-{_INVALID_NAME_CHARACTERS.sub('-', key.lower()).strip('-.')}"
    create = shell_command(
        "kubectl", "create", "secret", "generic", secret, *namespace_args, f"--from-file={key}=/dev/stdin"
    )
    removal = json.dumps({"data": {key: None}})
    return (
        f"{read} | {create}",
        shell_command("kubectl", "patch", "configmap", name, *namespace_args, "--type", "merge", "--patch", removal),
    )


RULES: Final = (AuditRule("secret-in-configmap", MEDIUM, "A ConfigMap holds a secret", _RUNBOOK, _check_config_maps),)
