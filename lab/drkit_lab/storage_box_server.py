"""Stand-ins for a Storage Box: a real sshd on loopback, and the accounts of the lab's container.

``run_borg_server`` serves only Borg. ``run_storage_box`` adds what the lab's image has: the SFTP port, the restricted
shell, the connection limit and snapshots.
"""

from __future__ import annotations

import os
import pwd
import shlex
import shutil
import socket
import stat
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from drkit.common import process
from drkit.common.errors import DrkitError, PreflightFailed
from drkit.common.waiting import poll
from drkit_lab.image_recipes import RECIPES_DIRECTORY
from drkit_lab.packages import find_borg
from drkit_lab.ports import free_port

BANNER = "drkit lab: a stand-in for a Storage Box"
_FORCED_COMMANDS = (sys.executable, "-IS", str(RECIPES_DIRECTORY / "box/forced_commands.py"))
"""The program that imitates the Storage Box's services, here and in the lab's image."""
_START_SECONDS = 15.0
_PAM = Path("/etc/pam.d/sshd")
_SSHD = "/usr/sbin/sshd"
_PRIVILEGE_SEPARATION = Path("/run/sshd")
"""Required by sshd when it runs as root, and missing on machines where the service has never run."""

BORG = "borg-1.4"
"""The Borg 1.4 command on a Storage Box. A forced command overrides the client's ``--remote-path``."""


@dataclass
class BorgServer:
    """A running sshd that serves Borg repositories, and the client's files for connecting to it."""

    port: int
    directory: Path
    _sshd: subprocess.Popen[bytes] | None = None

    @property
    def storage(self) -> Path:
        """The directory with the repositories."""
        return self.directory / "storage"

    @property
    def key(self) -> Path:
        """The client's private key."""
        return self.directory / "client_key"

    @property
    def full_key(self) -> Path:
        """A private key with full access, for a Borg server on which ``key`` is append-only."""
        return self.directory / "full_key"

    @property
    def known_hosts(self) -> Path:
        return self.directory / "known_hosts"

    def url(self, repository: str, port: int | None = None) -> str:
        """Return a repository's URL. Pass ``port`` to connect through a proxy."""
        user = pwd.getpwuid(os.geteuid()).pw_name
        return f"ssh://{user}@127.0.0.1:{port or self.port}{self.storage}/{repository}"

    def fingerprint(self) -> str:
        """Return the fingerprint of the current host key as OpenSSH prints it: ``SHA256:…``."""
        listed = subprocess.check_output(["ssh-keygen", "-lf", self.directory / "host_key.pub"], text=True)
        _bits, fingerprint, *_ = listed.split()
        return fingerprint

    def replace_host_key(self) -> None:
        """Change the host key but not known_hosts, to simulate a man-in-the-middle attack."""
        for file in self.directory.glob("host_key*"):
            file.unlink()

        generate_ssh_key(self.directory / "host_key")
        self.restart()

    def stop(self) -> None:
        """Stop sshd if it is running. The repositories and keys stay."""
        if self._sshd is not None:
            process.stop(self._sshd)
            self._sshd = None

    def restart(self) -> None:
        """Start or restart sshd, and wait until it answers."""
        self.stop()

        if os.geteuid() == 0:
            _PRIVILEGE_SEPARATION.mkdir(mode=0o755, exist_ok=True)

        log_file = self.directory / "sshd.log"
        with log_file.open("ab") as log:
            self._sshd = process.spawn(
                [_SSHD, "-D", "-e", "-f", str(self.directory / "sshd_config")],
                env=process.clean_environment(),
                stdout=log,
                stderr=log,
            )

        _wait_for_sshd(self.port, self._sshd, log_file)


@contextmanager
def run_borg_server(directory: Path, *, quota: str = "", append_only: bool = False) -> Iterator[BorgServer]:
    """Serve Borg over SSH for the duration of the context.

    Args:
        directory: an existing directory; the caller removes it.
        quota: the limit for each repository (``borg serve --storage-quota``), or empty for no limit.
        append_only: whether to make ``key`` append-only and add ``full_key``.

    Raises:
        PreflightFailed: sshd is not installed.
        DrkitError: sshd did not start.
    """
    server = BorgServer(free_port(), directory / "box")
    _prepare(server)

    serve = [find_borg(), "serve", "--restrict-to-path", str(server.storage)]
    if quota:
        serve += ["--storage-quota", quota]

    if append_only:
        generate_ssh_key(server.full_key)
        authorized_keys = _forced_command_line(_read_public_key(server.key), [*serve, "--append-only"])
        authorized_keys += _forced_command_line(_read_public_key(server.full_key), serve)
    else:
        authorized_keys = _forced_command_line(_read_public_key(server.key), serve)

    (server.directory / "authorized_keys").write_text(authorized_keys)
    (server.directory / "sshd_config").write_text(_sshd_config(server))

    try:
        server.restart()
        yield server
    finally:
        server.stop()


@dataclass(kw_only=True)
class LoopbackStorageBox(BorgServer):
    """One account of a Storage Box. ``port`` stands for port 23, and ``full_key`` for the account's password."""

    sftp_port: int
    _snapshots: list[Path] = field(default_factory=list)
    """Oldest first."""

    @property
    def authorized_keys(self) -> Path:
        """The account's keys, for both ports."""
        return self.storage / ".ssh/authorized_keys"

    def snapshot(self, name: str) -> Path:
        """Take a read-only snapshot and return its directory."""
        result = process.run([*_FORCED_COMMANDS, "snapshot", str(self.storage), name], deadline=60)
        if result.status != 0:
            raise DrkitError(f"cannot take snapshot {name}: {process.tail(result.stderr)}")

        snapshot = self.storage / ".zfs/snapshot" / name
        if os.geteuid() == 0:  # it belongs to another user, so it stays read-only, but what is copied from it is not
            _let_owner_write(snapshot)

        self._snapshots.append(snapshot)
        return snapshot

    def restore_snapshot(self, snapshot: Path) -> None:
        """Do what Hetzner's restore button does: reset all files, also the keys, and delete all newer snapshots.

        Source: https://docs.hetzner.com/storage/storage-box/snapshots.
        """
        kept_count = self._snapshots.index(snapshot) + 1
        snapshot.parent.chmod(0o755)
        for newer in self._snapshots[kept_count:]:
            _let_owner_write(newer)
            shutil.rmtree(newer)
        snapshot.parent.chmod(0o555)
        del self._snapshots[kept_count:]

        discarded = self.storage.rename(self.directory / "discarded")
        shutil.copytree(discarded / snapshot.relative_to(self.storage), self.storage)
        _let_owner_write(self.storage)

        (discarded / ".zfs").chmod(0o755)  # moving a directory writes to it
        (discarded / ".zfs").rename(self.storage / ".zfs").chmod(0o555)
        shutil.rmtree(discarded)


def _let_owner_write(directory: Path) -> None:
    for path in (directory, *directory.rglob("*")):
        path.chmod(path.stat().st_mode | stat.S_IWUSR)


@contextmanager
def run_storage_box(directory: Path) -> Iterator[LoopbackStorageBox]:
    """Run a new account with its files in ``directory``. ``key`` exists, but is not installed yet."""
    account = LoopbackStorageBox(free_port(), directory / "box", sftp_port=free_port())
    _prepare(account)

    generate_ssh_key(account.full_key)
    account.authorized_keys.parent.mkdir()
    account.authorized_keys.write_text(_read_public_key(account.full_key))
    (account.directory / "sshd_config").write_text(_storage_box_sshd_config(account))

    try:
        account.restart()
        yield account
    finally:
        account.stop()


def _prepare(server: BorgServer) -> None:
    """Create the storage, the host key, and the client's key and known_hosts."""
    if not Path(_SSHD).exists():
        raise PreflightFailed("sshd not found", "install it (Debian: openssh-server), or run: make setup")

    server.storage.mkdir(parents=True)
    generate_ssh_key(server.directory / "host_key")
    generate_ssh_key(server.key)

    key_type, host_key, *_comment = _read_public_key(server.directory / "host_key").split()
    server.known_hosts.write_text(f"[127.0.0.1]:{server.port} {key_type} {host_key}\n")


def _read_public_key(private_key: Path) -> str:
    return private_key.with_suffix(".pub").read_text()


def _forced_command_line(public_key: str, command: Sequence[str]) -> str:
    """Return a line of authorized_keys that lets a key run only this command."""
    return f'restrict,command="{shlex.join(command)}" {public_key.strip()}\n'


def _storage_box_sshd_config(account: LoopbackStorageBox) -> str:
    # The command starts with env, because sshd runs only programs that root owns.
    keys_command = shlex.join(["/usr/bin/env", *_FORCED_COMMANDS, "keys", str(account.storage)])
    connections = shlex.quote(str(account.directory / "connections"))

    lines = [
        f"Port {account.sftp_port}",
        # sshd uses the first SetEnv that it reads, so this one must precede the common settings.
        f"SetEnv HOME={account.directory} BORG_SELFTEST=disabled PATH={Path(find_borg()).parent}:{os.defpath}",
        _sshd_config(account),
        "Subsystem sftp /usr/lib/openssh/sftp-server",
        f"AuthorizedKeysCommandUser {pwd.getpwuid(os.geteuid()).pw_name}",
        f"AuthorizedKeysCommand {keys_command} shell {connections}",
        f"Match LocalPort {account.sftp_port}",
        f"AuthorizedKeysCommand {keys_command} sftp {connections}",
    ]

    return "\n".join([*lines, ""])


def _sshd_config(server: BorgServer) -> str:
    # Without PAM, sshd treats an account without a password ("!" in shadow) as locked.
    use_pam = os.geteuid() == 0 and _PAM.exists()

    lines = [
        f"# {BANNER}",
        f"Port {server.port}",
        "ListenAddress 127.0.0.1",
        f"HostKey {server.directory / 'host_key'}",
        f"AuthorizedKeysFile {server.directory / 'authorized_keys'}",
        f"PidFile {server.directory / 'sshd.pid'}",
        "PubkeyAuthentication yes",
        "PasswordAuthentication no",
        "KbdInteractiveAuthentication no",
        "PermitRootLogin prohibit-password",
        f"UsePAM {'yes' if use_pam else 'no'}",
        # The directory may be below a world-writable one, such as /tmp.
        "StrictModes no",
        "PrintMotd no",
        # Skip the user's shell startup files, which can be slow. A Storage Box has none.
        # Borg's self-test would add half to the time that each `borg serve` takes to start.
        f"SetEnv HOME={server.directory} BORG_SELFTEST=disabled",
        "MaxStartups 50",
        # The default, sntrup761, costs each client a tenth of a second of processor time.
        "KexAlgorithms curve25519-sha256,curve25519-sha256@libssh.org",
    ]

    return "\n".join([*lines, ""])


def generate_ssh_key(key: Path, comment: str = "drkit-lab") -> None:
    """Write a new Ed25519 key pair without a passphrase to ``key`` and ``<key>.pub``."""
    argv = ["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", comment, "-f", str(key)]
    result = process.run(argv, deadline=30, env=process.clean_environment())
    if result.status != 0:
        raise DrkitError(f"ssh-keygen failed\n{process.tail(result.stderr)}")


def _wait_for_sshd(port: int, sshd: subprocess.Popen[bytes], log: Path) -> None:
    def answers() -> bool:
        with suppress(OSError), socket.create_connection(("127.0.0.1", port), timeout=1) as connection:
            return connection.recv(4) == b"SSH-"
        return False

    def has_exited() -> bool:
        return sshd.poll() is not None

    is_up = poll(answers, until=lambda answered: answered or has_exited(), seconds=_START_SECONDS, interval=0.02)
    if not is_up:
        raise DrkitError(f"the lab's sshd did not start\n{process.tail(log.read_text())}")


@dataclass(frozen=True)
class LabSubAccount:
    """A Storage Box sub-account. ``quota`` limits each repository (``borg serve --storage-quota``)."""

    user: str
    quota: str

    @property
    def home(self) -> str:
        """The directory in the container. The account sees it as ``/home``."""
        return f"/home/{self.user}"

    def url(self, address: str, port: int, repository: str) -> str:
        """Return the URL of a repository in the account's home directory."""
        return f"ssh://{self.user}@{address}:{port}/./{repository}"

    def authorized_keys(self, append_only: str, full: str) -> str:
        """Return the authorized_keys file for an append-only key (backup) and a full-access key (prune)."""
        return self._line(append_only, "--append-only") + self._line(full)

    def _line(self, public_key: str, *options: str) -> str:
        serve = [BORG, "serve", *options, "--restrict-to-path", "/home", "--storage-quota", self.quota]
        return _forced_command_line(public_key, serve)


BACKUP_ACCOUNT = LabSubAccount("u1-sub1", "20G")
"""The account of the lab's own ``drkit.yaml``."""

SMALL_ACCOUNT = LabSubAccount("u1-sub2", "10M")
"""An account for rehearsing an exceeded quota."""

ACCOUNTS = (BACKUP_ACCOUNT, SMALL_ACCOUNT)
