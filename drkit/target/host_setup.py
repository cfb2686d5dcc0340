"""Reading a target's ``host_setup``: the user's own script or cloud-config for new machines."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from ruamel.yaml import YAML
from ruamel.yaml.error import YAMLError

from drkit.common import safe_yaml
from drkit.common.errors import ConfigurationError
from drkit.config import secrets
from drkit.config.sections import Target

_MAX_CLOUD_CONFIG_BYTES = 24 * 1024
"""Hetzner accepts 32 KiB of user data, which includes drkit's own settings."""


@dataclass(frozen=True, repr=False)
class HostSetup:
    """The user's text, which may contain secrets. ``cloud_config`` is empty if it is a script."""

    text: str = ""
    cloud_config: Mapping[str, Any] = field(default_factory=dict)


def read_host_setup(name: str, target: Target) -> HostSetup:
    """Return the setup of the target ``name``; an empty one if it has none.

    Raises:
        ConfigurationError: it cannot be read, or the target cannot run it. No message quotes it.
    """
    if target.host_setup is None:
        return HostSetup()

    setting = f"targets.{name}.host_setup"
    text = secrets.fetch(target.host_setup, setting)
    if text.startswith("#!"):
        return HostSetup(text)

    use_script = "use a script that starts with #!/bin/sh"
    if not text.startswith("#cloud-config"):
        raise ConfigurationError(f"{setting}: expected a first line that starts with #! or #cloud-config")
    if target.provider != "hetzner":
        raise ConfigurationError(f"{setting}: only a new Hetzner server can get a cloud-config", use_script)
    if len(text.encode()) > _MAX_CLOUD_CONFIG_BYTES:
        raise ConfigurationError(f"{setting}: a cloud-config may have {_MAX_CLOUD_CONFIG_BYTES} bytes", use_script)

    # cloud-init reads YAML 1.1, in which 0644 is octal and "yes" is true.
    loader = YAML(typ="safe", pure=True)
    loader.version = (1, 1)
    try:
        document = safe_yaml.load(text, loader)
        json.dumps(document)  # the form in which it is sent has no binary values or dates
    except (YAMLError, TypeError):
        document = None

    if not document or not isinstance(document, dict):
        raise ConfigurationError(
            f"{setting}: expected a YAML mapping without tags or dates",
            "check it: cloud-init schema --config-file FILE",
        )
    return HostSetup(text, document)
