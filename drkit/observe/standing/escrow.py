"""Where the escrow bundle stands, by this machine's own record, without a question to any vault or server."""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.errors import ConfigurationError
from drkit.keys import record
from drkit.keys.bundle import CONFIG
from drkit.keys.material import at_hand
from drkit.observe.standing.known import EscrowSeen

if TYPE_CHECKING:
    from drkit.config.model import Config


def seen(config: Config, text: str) -> EscrowSeen | None:
    """Return the state of the last escrow bundle from the local record, without contacting a vault.

    Only changed keys make a bundle outdated; a changed configuration does not. ``drkit check`` is more thorough.

    Returns:
        None inside a pod, which exports no bundle, or if a key is unreadable.
    """
    if config.cluster.kubeconfig == "in-cluster":
        return None
    last = record.last(config.cluster.name)
    if last is None:
        return EscrowSeen(None)
    try:
        newer = record.newer(last, at_hand(config, text))
    except ConfigurationError:
        return None
    return EscrowSeen(last.made, tuple(name for name in newer if name != CONFIG))
