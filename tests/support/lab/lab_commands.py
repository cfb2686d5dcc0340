"""Helpers that run ``drkit lab``, and SSH and kubectl on lab nodes."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.support.site import DRKIT, CommandResult, finish

COLD_START_SECONDS = 3600
"""Time to build all images and Kubernetes on a new machine. Later runs take seconds."""


@dataclass(frozen=True)
class LabUser:
    """A user with a private home directory and a prefix for lab names."""

    home: Path
    prefix: str

    def env(self) -> dict[str, str]:
        """Return an environment with private state and the real user's build cache."""
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("XDG_")}
        cache = os.environ.get("XDG_CACHE_HOME") or f"{os.environ.get('HOME', '/root')}/.cache"
        inherited["XDG_CONFIG_HOME"] = str(self.home / "config")
        return {**inherited, "XDG_STATE_HOME": str(self.home / "state"), "XDG_CACHE_HOME": cache}

    def start(self, command: str, *arguments: str, name: str) -> subprocess.Popen[str]:
        """Start ``drkit lab COMMAND`` and do not wait for it."""
        return subprocess.Popen(
            ["env", "--default-signal=INT", DRKIT, "lab", command, "--name", name, *arguments],
            env=self.env(),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def run(self, command: str, *arguments: str, name: str, expect: int = 0) -> CommandResult:
        """Run ``drkit lab COMMAND`` and assert its exit status."""
        result = wait_for_lab_command(self.start(command, *arguments, name=name))
        assert result.status == expect, f"drkit lab {command}: {result.status}\n{result.out}\n{result.err}"
        return result


StartLab = Callable[..., dict[str, Any]]
"""Takes the end of a lab's name and the options of ``drkit lab up``, and returns the lab's status."""


def wait_for_lab_command(child: subprocess.Popen[str]) -> CommandResult:
    return finish(child, COLD_START_SECONDS)


def ssh(lab: dict[str, Any], node: str, *command: str) -> CommandResult:
    """Run a command on a node as root."""
    address = next(entry["address"] for entry in lab["nodes"] if entry["name"] == node)
    return run_ssh(lab["ssh"]["key"], lab["ssh"]["known_hosts"], f"root@{address}", *command)


def run_ssh(
    key: str, known_hosts: str, destination: str, *command: str, port: int = 22, options: tuple[str, ...] = ()
) -> CommandResult:
    """Run OpenSSH with the given keys, ignoring the local configuration and agent."""
    argv = ["ssh", "-F", "none", "-i", key, "-p", str(port), "-o", f"UserKnownHostsFile={known_hosts}"]
    argv += ["-o", "BatchMode=yes", "-o", "IdentitiesOnly=yes", "-o", "IdentityAgent=none", *options]
    argv += [destination, *command]
    result = subprocess.run(argv, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=60, check=False)
    return CommandResult(result.returncode, result.stdout, result.stderr)


def kubectl(lab: dict[str, Any], *words: str, stdin: str | None = None, server: str = "server-1") -> CommandResult:
    """Run kubectl as the cluster administrator on a lab server."""
    container = next(node["container"] for node in lab["nodes"] if node["name"] == server)
    options = ["-i"] if stdin else []
    argv = ["docker", "exec", *options, container, "k3s", "kubectl", *words]
    result = subprocess.run(argv, input=stdin, capture_output=True, text=True, timeout=120, check=False)
    return CommandResult(result.returncode, result.stdout, result.stderr)
