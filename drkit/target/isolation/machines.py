"""Putting the rules and the sentry on a machine over SSH, reading its record, and taking both off again.

k3s loads the rules before each of its starts, and does not start if that fails. So they also precede every pod after a
reboot. The machine needs no nftables program, because drkit's runtime has the library.
"""

from __future__ import annotations

import json
import re
import secrets
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from ipaddress import ip_address
from pathlib import Path
from typing import Any

from drkit.cluster import k3s
from drkit.cluster.nodes.base import Node
from drkit.cluster.nodes.runtime import ensure_python
from drkit.common import process, tar
from drkit.common.errors import RestoreFailed
from drkit.common.values import from_document
from drkit.target.isolation.rules import MachineNetwork
from drkit.target.isolation.sentry.settings import RECORD_FILE, RULES_FILE, SETTINGS_FILE, RecordEntry, SentrySettings

DIRECTORY = "/var/lib/drkit-isolation"
RESOLV_CONF = f"{DIRECTORY}/resolv.conf"
"""Sends the lookups of pods to the sentry."""
UNIT = "drkit-isolation.service"

_SENTRY = f"/bin/sh {DIRECTORY}/sentry"
"""With SELinux, systemd may run a shell, but no program from drkit's directories."""
_UNIT_PATH = f"/etc/systemd/system/{UNIT}"
_DROP_INS = [
    f"/etc/systemd/system/{unit}.service.d/zz-drkit-isolation.conf" for unit in (k3s.SERVER_UNIT, k3s.AGENT_UNIT)
]
_COMMAND_SECONDS = 120.0

_UNIT_TEXT = f"""\
[Unit]
Description=Keep the workloads of a drkit rehearsal from reaching the outside
Wants=network-online.target
After=network-online.target
StartLimitIntervalSec=0

[Service]
ExecStartPre={_SENTRY} load
ExecStart={_SENTRY} serve
Restart=always
RestartSec=1

[Install]
WantedBy=multi-user.target
"""
_MAIN = """\
import sys
from pathlib import Path
from drkit.target.isolation.sentry.service import main
main(Path(__file__).parent, sys.argv[1])
"""

# $1: a further resolv.conf. As k3s does, this looks behind the stub of systemd-resolved.
_INSPECT_SCRIPT = """
echo "$SSH_CONNECTION"
uname -r
ip -json address show || exit
cat /etc/resolv.conf /run/systemd/resolve/resolv.conf "$1" 2>/dev/null || true
"""
_INSTALL_SCRIPT = f"""
set -e
umask 022
mkdir -p -m 700 {DIRECTORY}
tar -x -p -f - -C /
sync
{_SENTRY} load
systemctl daemon-reload
systemctl enable --quiet {UNIT}
systemctl restart {UNIT}
"""
# The lines to remove come from stdin. grep exits with 1 if none remains.
_FORGET_SCRIPT = f"""
cd {DIRECTORY} || exit
grep -v -x -F -f - {RECORD_FILE} >remaining || [ $? = 1 ] || exit
mv remaining {RECORD_FILE}
"""
_REMOVE_SCRIPT = f"""
[ -e {DIRECTORY}/sentry ] || exit 0
systemctl disable --quiet --now {UNIT}
{_SENTRY} unload && rm -rf {_UNIT_PATH} {" ".join(_DROP_INS)} {DIRECTORY} && systemctl daemon-reload
"""


def inspect_network(node: Node, known_addresses: Sequence[str], resolv_conf: str = "") -> MachineNetwork:
    """Look at a machine on which k3s has not run yet.

    Args:
        known_addresses: those that the provider reports. Behind NAT, no interface has them.
        resolv_conf: a file with further name servers.

    Raises:
        RestoreFailed: the machine cannot be inspected, or the rules would lock drkit out.
    """
    output = _run(node, "cannot inspect the network", _INSPECT_SCRIPT, resolv_conf)
    connection, kernel, listing, resolvers = output.split("\n", 3)
    uplinks = [link for link in json.loads(listing) if "UP" in link["flags"] and "LOOPBACK" not in link["flags"]]

    ethernet = [link for link in uplinks if link["link_type"] == "ether"]
    match connection.split():
        case [_, _, address, port] if address in _addresses_of(ethernet):
            ssh_port = int(port)
        case _:
            raise RestoreFailed(
                f"{node.name}: the isolation would lock drkit out, which runs there or logs in through a VPN",
                "run drkit on another machine, and give the target this machine's own address",
            )

    major, minor, *_ = map(int, re.findall(r"\d+", kernel))
    return MachineNetwork(
        uplinks=tuple(link["ifname"] for link in uplinks),
        addresses=tuple(dict.fromkeys((*_addresses_of(uplinks), *known_addresses))),
        hardware_addresses={link["ifname"]: link["address"] for link in ethernet},
        nameservers=_parse_nameservers(resolvers),
        ssh_port=ssh_port,
        kernel=(major, minor),
    )


def _addresses_of(links: Sequence[Mapping[str, Any]]) -> list[str]:
    return [entry["local"] for link in links for entry in link["addr_info"] if entry["scope"] == "global"]


def _parse_nameservers(resolv_conf: str) -> tuple[str, ...]:
    """Return IPv4 first. A server on the machine itself is left out, because its own lookups end at the sentry."""
    addresses = [ip_address(text) for text in re.findall(r"(?m)^nameserver\s+([0-9a-fA-F.:]+)\s*$", resolv_conf)]
    addresses.sort(key=lambda address: address.version)

    return tuple(dict.fromkeys(str(address) for address in addresses if not address.is_loopback))


def new_pass_number() -> int:
    """Return a priority that no pod can guess. Its lowest four bits are zero, because they choose a queue."""
    return (1 << 30) | (secrets.randbits(26) << 4)


def install_isolation(node: Node, rules: str, settings: SentrySettings) -> None:
    """Put the rules in force, and start the sentry. Idempotent.

    Raises:
        RestoreFailed: the kernel refuses the rules.
        SourceFailed: the machine cannot get drkit's runtime.
    """
    own_files = {
        **_sentry_sources(),
        "sentry": f'exec /bin/sh {ensure_python(node)} {DIRECTORY} "$@"\n',
        RULES_FILE: rules,
        SETTINGS_FILE: json.dumps(asdict(settings)),
    }

    files = {f"{DIRECTORY}/{name}": text for name, text in own_files.items()}
    files[RESOLV_CONF] = f"nameserver {settings.address}\n"
    files[_UNIT_PATH] = _UNIT_TEXT
    files |= dict.fromkeys(_DROP_INS, f"[Service]\nExecStartPre={_SENTRY} load\n")

    _run(node, "cannot isolate the machine", _INSTALL_SCRIPT, stdin=_pack(files))


def _sentry_sources() -> dict[str, str]:
    sources = {"__main__.py": _MAIN}
    for file in Path(__file__).with_name("sentry").glob("*.py"):
        sources[f"drkit/target/isolation/sentry/{file.name}"] = file.read_text(encoding="utf-8")

    return sources


def _pack(files: Mapping[str, str]) -> bytes:
    blocks: list[bytes] = []
    writer = tar.TarWriter(blocks.append)
    for path, text in files.items():
        writer.add(tar.TarEntry(path.lstrip("/"), mode=0o644), text.encode())

    writer.close()
    return b"".join(blocks)


def remove_isolation(node: Node) -> None:
    """Take off what an earlier rehearsal has left on a machine, if anything, or raise ``RestoreFailed``."""
    _run(node, "cannot remove the isolation of an earlier rehearsal", _REMOVE_SCRIPT)


def read_record(node: Node) -> list[RecordEntry]:
    """Return what the machine has blocked, or raise ``RestoreFailed`` if it no longer has its rules."""
    entries = []
    for line in _run(node, "the rules of the isolation are not in force", f"{_SENTRY} report").splitlines():
        with suppress(ValueError):  # a loss of power has interrupted the line
            entries.append(from_document(RecordEntry, json.loads(line)))

    return entries


def forget_entries(node: Node, entries: Iterable[RecordEntry]) -> None:
    """Remove these entries from the machine's record, where it has them."""
    lines = "".join(f"{json.dumps(entry)}\n" for entry in entries)
    _run(node, "cannot change the record of the isolation", _FORGET_SCRIPT, stdin=lines.encode())


def _run(node: Node, problem: str, script: str, *arguments: str, stdin: bytes = b"") -> str:
    try:
        result = node.run(["sh", "-c", script, "sh", *arguments], stdin=stdin, deadline=_COMMAND_SECONDS)
    except process.DeadlineExceeded as error:
        raise RestoreFailed(f"{node.name}: {problem}: {error}") from error

    if result.status != 0:
        hint = f"the machine needs a kernel with nftables, and nothing may flush them; see journalctl -u {UNIT}"
        raise RestoreFailed(f"{node.name}: {problem}: {process.tail(result.stderr)}", hint)

    return result.stdout.decode(errors="replace")
