"""The rule for secrets in ConfigMaps. Findings contain keys, never values."""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Final

from drkit.cluster import fields
from drkit.posture.rules.rule import MEDIUM, Finding, Fix, Rule, Seen, command, page

if TYPE_CHECKING:
    from collections.abc import Iterator

    from drkit.cluster.kube import Object

_RUNBOOK: Final = page("secrets")
_WORDS: Final = r"(password|passwd|passphrase|secret|(?:api|private|access)[_.-]?key|token)"
_NAMED: Final = re.compile(rf"(?i)(^|[^a-z]){_WORDS}$")
_LINE: Final = re.compile(rf"(?im)^\s*[\w.-]*{_WORDS}\s*[:=]\s*['\"]?[^\s'\"$<{{]{{6,}}")
_KEY: Final = re.compile(r"-----BEGIN (?:[A-Z]+ )?PRIVATE KEY-----")
_URL: Final = re.compile(r"[a-z][a-z0-9+.-]*://[^\s/:@]+:[^\s/@$<{]+@")
_REFERENCE: Final = re.compile(r"^\s*(\$|<|\{|/|file:|env:|$)")
_UNNAMED: Final = re.compile(r"[^a-z0-9.-]+")
_LONGEST: Final = 1024 * 1024


def _secret(key: str, value: str) -> str:
    """Return the kind of secret that a value appears to hold, or an empty string."""
    if _KEY.search(value):
        return "a private key"
    if _URL.search(value):
        return "a URL with a password"
    if _NAMED.search(key) and not _REFERENCE.match(value):
        return "a value that is named like a secret"
    return "a setting that is named like a secret" if _LINE.search(value) else ""


def _exposed(seen: Seen) -> Iterator[Finding]:
    for config_map in seen.snapshot.of("configmaps"):
        for key, value in sorted(fields.mapping(config_map, "data").items()):
            description = _secret(key, value[:_LONGEST]) if isinstance(value, str) else ""
            if description:
                yield Finding(
                    f"ConfigMap {fields.namespace(config_map)}/{fields.name(config_map)}",
                    f"key {key!r} holds {description}: every account that can read ConfigMaps can see it",
                    Fix(
                        "copy it to a Secret (first command), update the workloads that use it, remove it from "
                        "the ConfigMap (second command), then rotate the exposed value",
                        commands=_moved(config_map, key),
                    ),
                    data="everything that the secret gives access to",
                )


def _moved(found: Object, key: str) -> tuple[str, ...]:
    """Pass the value through a pipe to keep it out of the process list."""
    namespace_args = ("--namespace", fields.namespace(found))
    name = fields.name(found)
    template = f"go-template={{{{index .data {json.dumps(key)}}}}}"
    read = command("kubectl", "get", "configmap", name, *namespace_args, "--output", template)
    secret = f"{name}-{_UNNAMED.sub('-', key.lower()).strip('-.')}"
    create = command("kubectl", "create", "secret", "generic", secret, *namespace_args, f"--from-file={key}=/dev/stdin")
    removal = json.dumps({"data": {key: None}})
    return (
        f"{read} | {create}",
        command("kubectl", "patch", "configmap", name, *namespace_args, "--type", "merge", "--patch", removal),
    )


RULES: Final = (Rule("secret-in-configmap", MEDIUM, "A ConfigMap holds a secret", _RUNBOOK, _exposed),)
