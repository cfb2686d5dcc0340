"""The values of ``provider`` in ``drkit.yaml``."""

from __future__ import annotations

from importlib.metadata import entry_points

from pydantic import AfterValidator

BUILT_IN_PROVIDERS = ("hetzner", "ssh")
PROVIDER_ENTRY_POINTS = "drkit.providers"


def provider_validator(*built_in: str) -> AfterValidator:
    """Accept these providers, and those of installed packages."""

    def validate(name: str) -> str:
        if name in built_in or name in (installed := entry_points(group=PROVIDER_ENTRY_POINTS).names):
            return name
        raise ValueError(f"expected one of the installed providers: {', '.join((*built_in, *sorted(installed)))}")

    return AfterValidator(validate)
