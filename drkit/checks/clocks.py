"""Checks of the vaults: access, passphrase, free space, Borg version and clock skew."""

from __future__ import annotations

from dataclasses import dataclass

TOLERATED_SECONDS = 2.0
"""Too small to affect leases or the order of recovery points."""
HINT = "enable NTP on both machines: timedatectl set-ntp true"


@dataclass(frozen=True)
class Skew:
    """How far a remote clock is ahead, and the measurement error (half the round trip), in seconds."""

    ahead: float
    error: float

    @property
    def bad(self) -> bool:
        """Whether the skew exceeds the limit even after allowing for the measurement error."""
        return abs(self.ahead) - self.error > TOLERATED_SECONDS

    def __str__(self) -> str:
        if not self.bad:
            return "clock is in sync"
        return f"clock is {abs(self.ahead):.1f} s {'ahead of' if self.ahead > 0 else 'behind'} this machine"


def skew(before: float, theirs: str, after: float) -> Skew | None:
    """Return the skew for the output of ``date +%s.%N`` run between two local times, or None if it is not a time.

    BusyBox does not support ``%N``, which adds half a second of error.
    """
    seconds, _, fraction = theirs.strip().partition(".")
    if not seconds.isdigit():
        return None
    exact = fraction.isdigit()
    remote_time = float(f"{seconds}.{fraction}") if exact else float(seconds) + 0.5
    return Skew(remote_time - (before + after) / 2, (after - before) / 2 + (0.0 if exact else 0.5))
