"""The files of a host that the source ``server-files`` stores, as shell patterns. Any of them may contain secrets."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from fnmatch import fnmatchcase

USER_DATA = "/var/lib/cloud/instance/user-data.txt"
"""cloud-init's copy. A restore never runs it: it may join the old cluster."""
KERNEL = ("/etc/sysctl.d/*.conf", "/etc/modules-load.d/*.conf")
ISCSI = ("/etc/iscsi/iscsid.conf", "/etc/multipath.conf")
ISCSI_NAME = "/etc/iscsi/initiatorname.iscsi"
"""A storage server admits a node by this name."""
EXPORTS = ("/etc/exports", "/etc/exports.d/*.exports")
UPDATES = "/etc/transactional-update.conf"
"""Says how MicroOS reboots after an update. kube-hetzner leaves that to kured."""
NETWORK_MANAGER = ("/etc/NetworkManager/conf.d/*cni*.conf",)
"""Keeps NetworkManager away from the interfaces of the pod network."""
TAILSCALE_STATE = "/var/lib/tailscale/tailscaled.state"
"""Has the node's key and settings. With it, a new machine has the old name and addresses in the tailnet."""

# The policy store is in one of two places. Priority 400 has the modules that were installed by hand (semodule(8)).
SELINUX_MODULES = ("/var/lib/selinux/*/active/modules/400/*/cil", "/etc/selinux/*/active/modules/400/*/cil")
SELINUX_BOOLEANS = ("/var/lib/selinux/*/active/booleans.local", "/etc/selinux/*/active/booleans.local")
SELINUX_CONFIG = "/etc/selinux/config"

PATTERNS = (
    USER_DATA,
    "/etc/fstab",
    *KERNEL,
    *ISCSI,
    ISCSI_NAME,
    *EXPORTS,
    UPDATES,
    *NETWORK_MANAGER,
    *SELINUX_MODULES,
    *SELINUX_BOOLEANS,
    SELINUX_CONFIG,
    TAILSCALE_STATE,
)


def matching(paths: Iterable[str], patterns: Sequence[str]) -> list[str]:
    """Return the absolute paths that match one of the patterns, sorted."""
    return sorted(path for path in paths if any(fnmatchcase(path, pattern) for pattern in patterns))
