"""OpenSSH clients for the Storage Box stand-in."""

from __future__ import annotations

import subprocess
from pathlib import Path

from drkit_lab.storage_box_server import LoopbackStorageBox


def client(program: str, key: Path, port: int) -> list[str]:
    """Return the command line of ssh or sftp, without the host."""
    options = ["BatchMode=yes", "IdentitiesOnly=yes", "StrictHostKeyChecking=no", "UserKnownHostsFile=/dev/null"]
    return [program, "-F", "none", "-i", str(key), f"-oPort={port}", *(f"-o{option}" for option in options)]


def ssh(key: Path, port: int, command: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
    """Run a remote command."""
    argv = [*client("ssh", key, port), "127.0.0.1", command]
    return subprocess.run(argv, input=stdin, capture_output=True, text=True, timeout=60, check=False)


def sftp(key: Path, port: int, command: str) -> subprocess.CompletedProcess[str]:
    """Run an SFTP command."""
    argv = [*client("sftp", key, port), "-b", "-", "127.0.0.1"]
    return subprocess.run(argv, input=command, capture_output=True, text=True, timeout=60, check=False)


def install_key(account: LoopbackStorageBox) -> str:
    """Install ``account.key`` as Hetzner documents it, and return the public key."""
    public = account.key.with_suffix(".pub").read_text()
    result = ssh(account.full_key, account.port, "install-ssh-key", public)
    assert "was installed in RFC4716 format" in result.stdout, result.stderr
    return public
