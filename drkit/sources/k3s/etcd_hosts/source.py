"""Source ``etcd-host``: the programs, tuning and WireGuard configuration of one member of an external etcd.

Its certificates are left out. They name the old addresses, and the key of their CA is rarely on the host.
"""

from __future__ import annotations

import base64
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from ruamel.yaml import YAML
from ruamel.yaml.error import YAMLError

from drkit.cluster import k3s
from drkit.cluster.kube import fields
from drkit.cluster.nodes.base import Node
from drkit.common import process, safe_yaml
from drkit.common.errors import SourceFailed
from drkit.common.streams import PipeReader, Write, filter_output
from drkit.interfaces.source import SourceStream
from drkit.sources.k3s import file_archive
from drkit.sources.k3s.details import EtcdHostDetails

_TUNING = (
    *("quota-backend-bytes", "auto-compaction-mode", "auto-compaction-retention", "snapshot-count"),
    *("heartbeat-interval", "election-timeout", "max-request-bytes", "max-txn-ops", "metrics", "log-level"),
)
"""The options that suit any host. See etcd.io/docs/v3.5/op-guide/configuration."""
_CLIENT_URLS = "advertise-client-urls"
_COMMAND_SECONDS = 60.0
# After an upgrade of the package, the link ends with " (deleted)".
_FIND_SCRIPT = """
pid=$(systemctl show --property=MainPID --value etcd.service)
[ "${pid:-0}" != 0 ] || { echo 'etcd.service is not running' >&2; exit 1; }
etcd=$(readlink "/proc/$pid/exe") || exit 1
etcd=${etcd% (deleted)}
[ "${etcd##*/}" = etcd ] || { echo "etcd.service runs $etcd, not etcd itself" >&2; exit 1; }
PATH=${etcd%/*}:$PATH
tool=$(command -v etcdutl || command -v etcdctl) || { echo 'etcdutl not found' >&2; exit 1; }
printf '%s\\n' "$etcd" "$(readlink -f "$tool")" "$("$etcd" --version | head -n 1)"
base64 -w 0 "/proc/$pid/cmdline" && echo && base64 -w 0 "/proc/$pid/environ" && echo
"""


@dataclass(frozen=True)
class EtcdHostSource:
    """One of the hosts in ``cluster.etcd``."""

    node: Node
    kind: str = "etcd-host"
    vaults: Sequence[str] = ("cluster",)
    file_name: str = "etcd-host.tar"

    @property
    def name(self) -> str:
        return f"{self.kind}/{self.node.name}"

    @contextmanager
    def open(self) -> Iterator[SourceStream]:
        """Start reading the files.

        Raises:
            SourceFailed: the host cannot be reached, or runs no etcd.
        """
        details = self._inspect()

        def repack(incoming: PipeReader, write: Write) -> dict[str, Any]:
            return details.replace(files=file_archive.repack(incoming, write)).document()

        command = file_archive.archive_command([k3s.WIREGUARD_PATTERN], [details.server, details.tool])
        with filter_output(self.node.open(command), lambda _: repack) as stream:
            yield stream

    def _inspect(self) -> EtcdHostDetails:
        result = self.node.run(["sh", "-c", _FIND_SCRIPT], deadline=_COMMAND_SECONDS)
        if result.status != 0:
            raise SourceFailed(
                f"{self.node.name}: {process.tail(result.stderr)}",
                "each host in cluster.etcd needs etcd as the systemd service etcd, and etcdutl (Debian: etcd-client)",
            )
        server, tool, version, *encoded = result.stdout.decode(errors="replace").splitlines()
        argv, variables = (base64.b64decode(text).decode(errors="replace").split("\0") for text in encoded)
        environment = {name: value for name, _, value in (variable.partition("=") for variable in variables)}
        path = _find_option("config-file", argv, environment)
        config = (self.node.read(path) or b"").decode(errors="replace") if path else None
        options = parse_etcd_options(argv, environment, config)
        return EtcdHostDetails(
            node=self.node.name,
            version=version.rpartition(" ")[2],
            server=server,
            tool=tool,
            client_urls=options.pop(_CLIENT_URLS, ""),
            options=options,
        )


def parse_etcd_options(argv: Sequence[str], environment: Mapping[str, str], config: str | None) -> dict[str, str]:
    """Return the tuning and the client URLs. With a configuration file, etcd ignores its flags and variables.

    Raises:
        SourceFailed: the file is not YAML.
    """
    names = (*_TUNING, _CLIENT_URLS)
    if config is None:
        return {name: value for name in names if (value := _find_option(name, argv, environment))}
    try:
        document = fields.mapping(safe_yaml.load(config, YAML(typ="safe", pure=True)))
    except YAMLError as error:
        raise SourceFailed("the configuration file of etcd is not valid YAML") from error
    return {name: str(document[name]) for name in names if document.get(name)}


def _find_option(name: str, argv: Sequence[str], environment: Mapping[str, str]) -> str:
    flags = [word if word.startswith("--") or not word.startswith("-") else f"-{word}" for word in argv]
    return [environment.get(f"ETCD_{name.upper().replace('-', '_')}", ""), *fields.flag_values(flags, name)][-1]
