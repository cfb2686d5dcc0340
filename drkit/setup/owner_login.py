"""The user's own login to the account that has the vaults. Only it can change ``.ssh/authorized_keys`` there.

All changes use SFTP, because a Storage Box has no shell. They share one connection, so OpenSSH asks for the password
once, on the user's terminal, when the login is opened.
"""

from __future__ import annotations

import subprocess
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from urllib.parse import urlsplit

from drkit.cluster import host_keys
from drkit.common import process
from drkit.common.errors import VaultUnreachable
from drkit.config.sections import VaultConfig

_KEYS = ".ssh/authorized_keys"
_SHARING = ("ControlMaster=auto", "ControlPersist=1h", "ServerAliveInterval=30")
"""The connection outlasts the questions, and ends by itself if drkit is killed."""


@dataclass(frozen=True)
class OwnerLogin:
    """A connection to a vault's account, and a temporary directory for its socket."""

    vault: VaultConfig
    directory: Path

    @property
    def account(self) -> str:
        """Such as ``USER@HOST:PORT``."""
        return urlsplit(self.vault.url).netloc

    def add_keys(self, keys: Path) -> None:
        """Add the lines of a file to the account, or raise ``VaultUnreachable``.

        Each replaces drkit's earlier line for its key, because sshd uses the first one.
        """
        try:
            new = {key_of(line): line for line in keys.read_bytes().splitlines()}
            others = [line for line in self.read_keys() if key_of(line) not in new]
            self.write_keys([*others, *new.values()])
        except VaultUnreachable as error:
            error.hint = f"add the lines of {keys} to {_KEYS} there"
            raise

    def has_file(self, path: str) -> bool:
        """Return whether the account has a file, or raise ``VaultUnreachable``."""
        listing = self.run_sftp(f'-ls -1 "{path}"')
        return any(line.endswith(path) for line in listing.splitlines())

    def read_keys(self) -> list[bytes]:
        """Return the lines of the account's file, or raise ``VaultUnreachable``."""
        # A download that has failed must not pass for an empty file, which would then replace the user's keys.
        listing = self.run_sftp("-mkdir .ssh", "ls -1 .ssh")
        if _KEYS not in listing.splitlines():
            return []

        self.run_sftp(f"get {_KEYS} keys")
        return (self.directory / "keys").read_bytes().splitlines()

    def write_keys(self, lines: Iterable[bytes]) -> None:
        """Replace the account's file in one step, or raise ``VaultUnreachable``."""
        (self.directory / "keys").write_bytes(b"".join(line + b"\n" for line in lines))

        new = f"{_KEYS}.drkit"
        self.run_sftp("-chmod 700 .ssh", f"put keys {new}", f"chmod 600 {new}", f"rename {new} {_KEYS}")

    def run_sftp(self, *commands: str) -> str:
        """Return the output of commands, or raise ``VaultUnreachable``. One that starts with ``-`` may fail."""
        # -b alone would forbid the question for a password.
        result = self._run("sftp", "-o", "BatchMode=no", "-b", "-", stdin="".join(f"{line}\n" for line in commands))
        if result.returncode:
            raise VaultUnreachable(f"cannot use your own login to {self.account}: {process.tail(result.stderr)}")
        return result.stdout

    def close(self) -> None:
        self._run("ssh", "-O", "exit")

    def _run(self, *command: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        url = urlsplit(self.vault.url)
        host = url.hostname or ""
        if ":" in host and command[0] == "sftp":  # it would take the rest of an IPv6 address for a path
            host = f"[{host}]"

        without_drkits_key = self.vault.ssh.model_copy(update={"key": None})
        options = [
            f"Port={url.port or host_keys.SSH_PORT}",
            f"ControlPath={self.directory}/socket",
            *_SHARING,
            "StrictHostKeyChecking=yes",
            *host_keys.trust_options(without_drkits_key),
        ]

        argv = list(command)
        for option in options:
            argv += ["-o", option]
        argv.append(f"{url.username}@{host}" if url.username else host)

        return subprocess.run(
            argv, input=stdin, cwd=self.directory, capture_output=True, text=True, errors="replace", check=False
        )


@contextmanager
def logging_in_as_owner(vault: VaultConfig) -> Iterator[OwnerLogin]:
    """Log in with the user's key or password, or raise ``VaultUnreachable``. That changes nothing there."""
    with TemporaryDirectory() as directory:
        login = OwnerLogin(vault, Path(directory))

        try:
            login.run_sftp("pwd")
            yield login
        finally:
            login.close()


def key_of(line: bytes) -> bytes:
    """Return the key in a line as drkit writes it: ``restrict,command="…" TYPE KEY drkit-NAME``. Else the line."""
    *_, key, comment = [b"", b"", *line.split()]
    is_drkits = line.startswith(b"restrict,command=") and comment.startswith(b"drkit-")
    return key if is_drkits else line
