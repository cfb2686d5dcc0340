"""The ``k3s`` command of a lab's nodes."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import yaml

from . import crictl, log, paths, settings, snapshots, startup, version_text
from .log import FatalError

_USAGE = """\
usage: k3s [--version] COMMAND (drkit's stand-in for k3s: the part of it that drkit uses)

commands:
  server           run the control plane and a node; --cluster-reset [--cluster-reset-restore-path=FILE]
  agent            run a node
  kubectl, ctr     run these tools against this node
  crictl           only: ps --all --output json
  etcd-snapshot    save [--name N] | ls [-o table|json] | delete NAME... | prune [--name N] [--snapshot-retention N]
  etcdctl          etcdctl with this server's certificates
"""

_SNAPSHOT_OPTIONS = {
    "--name": "name",
    "--snapshot-name": "name",
    "-o": "output",
    "--output": "output",
    "--snapshot-retention": "snapshot-retention",
}
"""The options that only ``etcd-snapshot`` has: each spelling, and the option that it stands for."""


def main() -> int:
    """Run the command line and return the exit status: 0, or 1 after a fatal message."""
    arguments = sys.argv[1:]
    try:
        return _dispatch(arguments)
    except FatalError as error:
        log.fatal(str(error))
        return 1
    except KeyboardInterrupt:
        return 0


def _dispatch(arguments: Sequence[str]) -> int:
    """Run a command and return its exit status. ``kubectl`` never arrives here: the launcher runs it directly."""
    if not arguments or arguments[0] in {"-h", "--help", "help"}:
        sys.stdout.write(_USAGE)
        return 0

    command, *rest = arguments
    if command in {"-v", "--version", "version"}:
        sys.stdout.write(version_text() + "\n")
    elif command == "server":
        startup.run_server(_load_startup_settings(rest))
    elif command == "agent":
        startup.run_agent(_load_startup_settings(rest))
    elif command == "etcd-snapshot":
        _run_snapshot_command(rest)
    elif command == "ctr":
        return subprocess.call(["ctr", "--address", str(paths.CONTAINERD_SOCKET), "-n", "k8s.io", *rest])
    elif command == "crictl" and list(rest) == crictl.LIST_ARGUMENTS:
        sys.stdout.write(crictl.list_containers())
    elif command == "etcdctl":
        tls = paths.TLS / "etcd"
        tls_args = [f"--cacert={tls}/server-ca.crt", f"--cert={tls}/client.crt", f"--key={tls}/client.key"]
        return subprocess.call([paths.program("etcdctl"), "--endpoints=https://127.0.0.1:2379", *tls_args, *rest])
    else:
        raise FatalError(f"no command {command!r} in drkit's stand-in for k3s")

    return 0


def _load_startup_settings(arguments: Sequence[str]) -> settings.StandInSettings:
    config = _with_token_file(_load_settings(arguments))
    for key in config.skipped:
        log.warning(f"Unknown flag --{key} found in config.yaml, skipping")

    return config


def _load_settings(arguments: Sequence[str]) -> settings.StandInSettings:
    drop_ins = sorted(path for path in paths.CONFIG_DROP_INS.glob("*") if path.suffix.lower() in {".yaml", ".yml"})
    files = [path for path in [paths.CONFIG, *drop_ins] if path.is_file()]

    documents: list[dict[str, Any]] = []
    for path in files:
        try:
            documents.append(yaml.safe_load(path.read_text()) or {})
        except yaml.YAMLError as error:
            raise FatalError(f"failed to read {path}: {error}") from None

    return settings.merge(settings.merge_files(documents), os.environ, settings.parse_arguments(arguments))


def _with_token_file(config: settings.StandInSettings) -> settings.StandInSettings:
    if not config.token_file:
        return config

    try:
        return replace(config, token=Path(config.token_file).read_text(encoding="utf-8").strip())
    except OSError as error:
        raise FatalError(f"open {config.token_file}: {error.strerror}") from error


def _run_snapshot_command(arguments: Sequence[str]) -> None:
    action, *rest = arguments or [""]
    names_to_delete: list[str] = []
    if action == "delete":
        names_to_delete = [word for word in rest if not word.startswith("-")]
        rest = [word for word in rest if word.startswith("-")]

    options, server_arguments = _split_snapshot_options(rest)
    config = _load_settings(server_arguments)

    if action == "save":
        snapshots.request_snapshot(config, options.get("name", snapshots.ON_DEMAND))
    elif action in {"ls", "list", "l"}:
        existing = snapshots.list_snapshots(config)
        text = snapshots.format_json(existing) if options.get("output") == "json" else snapshots.format_table(existing)
        sys.stdout.write(text + "\n")
    elif action == "delete":
        _delete_snapshots(config, names_to_delete)
    elif action == "prune":
        retention = int(options.get("snapshot-retention", config.etcd_snapshot_retention))
        snapshots.prune(config, options.get("name", config.etcd_snapshot_name), retention)
    else:
        raise FatalError("usage: k3s etcd-snapshot save|ls|delete|prune")


def _delete_snapshots(config: settings.StandInSettings, names: Sequence[str]) -> None:
    by_name = {snapshot.name: snapshot for snapshot in snapshots.list_snapshots(config)}

    for name in names:
        if name not in by_name:
            raise FatalError(f"snapshot not found: {name}")
        snapshots.remove(by_name[name])


def _split_snapshot_options(arguments: Sequence[str]) -> tuple[dict[str, str], list[str]]:
    """Separate the options of ``etcd-snapshot`` from those that it shares with ``server``."""
    options: dict[str, str] = {}
    server_arguments: list[str] = []

    rest = list(arguments)
    while rest:
        word = rest.pop(0)
        option, has_value, value = word.partition("=")
        if option not in _SNAPSHOT_OPTIONS:
            server_arguments.append(word)
            continue

        if not has_value and rest:
            value = rest.pop(0)
        options[_SNAPSHOT_OPTIONS[option]] = value

    return options, server_arguments
