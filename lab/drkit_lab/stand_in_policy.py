"""Whether the lab may replace k3s, CloudNativePG or Traefik with a stand-in."""

import os

from drkit.common.errors import PreflightFailed

REAL_VARIABLE = "DRKIT_LAB_REAL"


def check_stand_in_allowed(component: str, reason: str) -> None:
    """Check that a stand-in may replace ``component``. Call this wherever the lab chooses one.

    Raises:
        PreflightFailed: the user requires the real releases.
    """
    if os.environ.get(REAL_VARIABLE, "") not in {"", "0"}:
        raise PreflightFailed(
            f"{REAL_VARIABLE} forbids the stand-in for {component}: {reason}",
            f"make the release available to a new lab, or unset {REAL_VARIABLE}",
        )
