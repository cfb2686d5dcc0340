"""The values of ``provider`` in ``drkit.yaml``.

A provider supplies the machines for a restore: ``hetzner`` creates them, and ``ssh`` uses existing ones. In a drill,
it controls their power.
"""

from __future__ import annotations

from importlib.metadata import entry_points

from pydantic import AfterValidator

BUILT_IN_PROVIDERS = ("hetzner", "ssh")
PROVIDER_ENTRY_POINTS = "drkit.providers"
"""The group of entry points in which other packages register their providers."""


def provider_validator(*built_in: str) -> AfterValidator:
    """Return a validator that accepts these providers, and those of installed packages."""

    def validate(name: str) -> str:
        if name in built_in:
            return name

        plugins = entry_points(group=PROVIDER_ENTRY_POINTS).names
        if name in plugins:
            return name

        choices = ", ".join([*built_in, *sorted(plugins)])
        raise ValueError(f"expected one of the installed providers: {choices}")

    return AfterValidator(validate)
