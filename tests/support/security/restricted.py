"""Run a program under a host's restrictions: ``python restricted.py RESTRICTION[,…] PROGRAM ARGUMENT…``."""

from __future__ import annotations

import errno
import os
import re
import subprocess
import sys
from pathlib import Path

from drkit.common.seccomp import SeccompFilter
from drkit.service.schedule import systemd_unit

ALLOW = 0x7FFF0000
DENY = 0x00050000 | errno.EPERM
CLONE_NEWUSER = 0x10000000


def _unit_filter() -> SeccompFilter:
    """Return the ``SystemCallFilter`` of drkit's unit, with groups as this machine's systemd defines them."""
    text = systemd_unit.render_unit(
        "shop", systemd_unit.Installation("drkit", ["drkit"], Path("/state"), Path("/cache")), on_servers=False
    )

    names = set(" ".join(re.findall(r"^SystemCallFilter=(.*)", text, re.MULTILINE)).split())
    while groups := {name for name in names if name.startswith("@")}:
        listing = subprocess.check_output(["systemd-analyze", "syscall-filter", *groups], text=True)
        names = (names - groups) | set(re.findall(r"^ +([@\w-]+)$", listing, re.MULTILINE))

    rules = SeccompFilter(DENY)
    for name in names:
        rules.add(ALLOW, name)
    return rules


def _restrict(restrictions: list[str]) -> None:
    rules = SeccompFilter(ALLOW)
    if "no-namespaces" in restrictions:  # as RuntimeDefault and RestrictNamespaces= do it
        for call in ("clone", "unshare"):
            rules.add(DENY, call, (0, CLONE_NEWUSER, CLONE_NEWUSER))
    if "no-landlock" in restrictions:
        rules.add(DENY, "landlock_create_ruleset")
    rules.load()
    if "unit" in restrictions:
        _unit_filter().load()


if __name__ == "__main__":
    _restrict(sys.argv[1].split(","))
    os.execvp(sys.argv[2], sys.argv[2:])  # noqa: S606 - runs without a shell on purpose
