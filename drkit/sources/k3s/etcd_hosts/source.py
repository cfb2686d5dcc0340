"""Source ``etcd-host``: the programs, tuning and WireGuard configuration of one member of an external etcd.

With these, a restore sets up the same etcd on a new machine without a download. etcd's data is the source
``datastore``. Certificates are left out: they name the old addresses, and the key of their CA is rarely on the machine.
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
from drkit.sources.interfaces.source import SourceStream
from drkit.sources.k3s import file_archive
from drkit.sources.k3s.details import EtcdMachineDetails
from drkit.sources.k3s.etcd_hosts.settings import variable_name

_TUNING = (
    "quota-backend-bytes",
    "auto-compaction-mode",
    "auto-compaction-retention",
    "snapshot-count",
    "heartbeat-interval",
    "election-timeout",
    "max-request-bytes",
    "max-txn-ops",
    "metrics",
    "log-level",
)
"""The options that a restore keeps, as they name no address or path. See etcd.io/docs/v3.5/op-guide/configuration."""
_CLIENT_URLS = "advertise-client-urls"
_COMMAND_SECONDS = 60.0

# Prints five lines: the path of etcd, that of etcdutl, the version, and etcd's arguments and environment in base64.
# After an upgrade of the package, the link /proc/PID/exe ends with " (deleted)".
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
class EtcdMachineSource:
    """One of the machines in ``cluster.etcd``."""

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
            SourceFailed: the machine cannot be reached, or runs no etcd.
        """
        details = self._inspect()

        def repack(incoming: PipeReader, write: Write) -> dict[str, Any]:
            return details.replace(files=file_archive.repack(incoming, write)).document()

        # details.server and details.tool are the paths of the programs etcd and etcdutl.
        command = file_archive.archive_command([k3s.WIREGUARD_PATTERN], [details.server, details.tool])
        with filter_output(self.node.open(command), lambda _: repack) as stream:
            yield stream

    def _inspect(self) -> EtcdMachineDetails:
        result = self.node.run(["sh", "-c", _FIND_SCRIPT], deadline=_COMMAND_SECONDS)
        if result.status != 0:
            raise SourceFailed(
                f"{self.node.name}: {process.tail(result.stderr)}",
                "each machine in cluster.etcd needs etcd as the systemd service etcd,"
                " and etcdutl (Debian: etcd-client)",
            )

        etcd_path, tool_path, version_line, cmdline, environ = result.stdout.decode(errors="replace").splitlines()
        _, _, version = version_line.rpartition(" ")  # "etcd Version: 3.5.16"

        options = self._read_options(argv=_decode_proc_file(cmdline), variables=_decode_proc_file(environ))
        client_urls = options.pop(_CLIENT_URLS, "")

        return EtcdMachineDetails(
            node=self.node.name,
            version=version,
            server=etcd_path,
            tool=tool_path,
            client_urls=client_urls,
            options=options,
        )

    def _read_options(self, argv: Sequence[str], variables: Sequence[str]) -> dict[str, str]:
        environment = {}
        for variable in variables:
            name, _, value = variable.partition("=")
            environment[name] = value

        config = None
        if config_path := _find_option("config-file", argv, environment):
            config = (self.node.read(config_path) or b"").decode(errors="replace")

        return parse_etcd_options(argv, environment, config)


def _decode_proc_file(encoded: str) -> list[str]:
    return base64.b64decode(encoded).decode(errors="replace").split("\0")


def parse_etcd_options(argv: Sequence[str], environment: Mapping[str, str], config: str | None) -> dict[str, str]:
    """Return the tuning and the client URLs. With a configuration file, etcd ignores its flags and variables.

    Args:
        config: the text of that file, or None if etcd runs without one.

    Raises:
        SourceFailed: the file is not YAML.
    """
    names = (*_TUNING, _CLIENT_URLS)
    if config is None:
        values = {name: _find_option(name, argv, environment) for name in names}
        return {name: value for name, value in values.items() if value}

    try:
        document = fields.mapping(safe_yaml.load(config, YAML(typ="safe", pure=True)))
    except YAMLError as error:
        raise SourceFailed("the configuration file of etcd is not valid YAML") from error

    return {name: str(document[name]) for name in names if document.get(name)}


def _find_option(name: str, argv: Sequence[str], environment: Mapping[str, str]) -> str:
    """Return the value of the last such flag, or else that of the environment variable; empty if neither is set."""
    flags = [_with_two_dashes(word) for word in argv]
    if values := list(fields.flag_values(flags, name)):
        return values[-1]

    return environment.get(variable_name(name), "")


def _with_two_dashes(word: str) -> str:
    """Turn ``-name`` into ``--name``. etcd accepts both."""
    has_one_dash = word.startswith("-") and not word.startswith("--")
    return f"-{word}" if has_one_dash else word
