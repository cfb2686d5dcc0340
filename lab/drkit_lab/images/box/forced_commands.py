"""Make OpenSSH behave like a Hetzner Storage Box. Uses the standard library only, because it also runs in the image.

sshd runs ``keys`` as its ``AuthorizedKeysCommand``. It forces each key into ``shell`` (port 23) or ``sftp`` (port 22).
Sources: https://docs.hetzner.com/storage/storage-box/backup-space-ssh-keys and .../access/access-ssh-rsync-borg.

There is no chroot: ``/home`` is translated in the shell's arguments only. SFTP and Borg clients need relative paths.
"""
# ruff: noqa: INP001, T201, S606 - a script that prints and replaces itself with other programs

from __future__ import annotations

import base64
import fcntl
import os
import re
import shlex
import shutil
import signal
import sys
import textwrap
from pathlib import Path

MAX_CONNECTIONS = 10
_BEGIN = "---- BEGIN SSH2 PUBLIC KEY ----"
_END = "---- END SSH2 PUBLIC KEY ----"
_OPENSSH_KEY = re.compile(r"^(?!#)(.*? )?((?:ssh|ecdsa)-\S+ AAAA\S+)", re.MULTILINE)
_PROGRAMS = frozenset({"cat", "cp", "df", "du", "ls", "mkdir", "mv", "rm", "rmdir", "sha256sum", "stat", "touch"})
_BORG = frozenset({"borg", "borg-1.2", "borg-1.4"})
_SFTP_SERVER = "/usr/lib/openssh/sftp-server"
_NOT_FOUND_STATUS = 8
_NOBODY = 65534


def print_keys(home: Path, service: str, connections: str) -> None:
    """Print the account's keys for one port: RFC 4716 blocks for ``sftp``, OpenSSH lines for ``shell``."""
    if not _admit(Path(connections)):
        os.kill(os.getppid(), signal.SIGTERM)
        return
    text = (home / ".ssh/authorized_keys").read_text()
    entry = shlex.join([sys.executable, "-IS", __file__, service, str(home)])
    if service == "sftp":
        for block in re.findall(f"{_BEGIN}(.*?){_END}", text, re.DOTALL):
            encoded = "".join(line for line in block.splitlines() if ":" not in line)
            blob = base64.b64decode(encoded)
            algorithm = blob[4 : 4 + int.from_bytes(blob[:4])].decode()
            print(f'restrict,command="{entry}" {algorithm} {encoded}')
        return
    for options, key in _OPENSSH_KEY.findall(text):
        forced = re.findall(r'command="([^"]*)"', options)
        print(f'restrict,command="{entry} {shlex.join(forced)}" {key}')


def _admit(connections: Path) -> bool:
    # The parent is the sshd process of this connection, and lives as long as the connection does.
    with connections.open("a+") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        file.seek(0)
        pids = {pid for pid in file.read().split() if Path("/proc", pid).exists()} | {str(os.getppid())}
        if len(pids) > MAX_CONNECTIONS:
            return False
        file.truncate(0)
        file.write(" ".join(pids))
    return True


def run_shell(home: Path, forced: str = "") -> None:
    """Run the forced or requested command, if a Storage Box has it. There are no pipes or redirections."""
    program, *arguments = shlex.split(forced or os.environ.get("SSH_ORIGINAL_COMMAND", "")) or ["help"]
    arguments = [re.sub(r"^/home(?=/|$)", ".", argument) for argument in arguments]
    if program in _BORG:
        _execute(home, "borg", *arguments)
    elif program in _PROGRAMS:
        _execute(home, program, *arguments)
    elif program == _SFTP_SERVER:
        run_sftp(home)
    elif program == "install-ssh-key":
        install_keys(home)
    elif program == "pwd":
        print("/home")
    elif program == "help":
        print(*sorted(_PROGRAMS | _BORG))
    else:
        print("Command not found. Use 'help' to get a list of available commands.", file=sys.stderr)
        sys.exit(_NOT_FOUND_STATUS)


def run_sftp(home: Path) -> None:
    """Serve the account's files over SFTP, whatever the client requested."""
    _execute(home, _SFTP_SERVER)


def _execute(home: Path, *argv: str) -> None:
    os.chdir(home)
    if os.geteuid() == 0:  # root would ignore that snapshots are read-only
        argv = ("setpriv", "--bounding-set=-dac_override,-fowner,-chown", "--inh-caps=-all", *argv)
    os.execvp(argv[0], argv)


def install_keys(home: Path) -> None:
    """Install the public keys from standard input for both ports."""
    with (home / ".ssh/authorized_keys").open("a") as file:
        for number, line in enumerate(sys.stdin.read().splitlines(), start=1):
            algorithm, encoded, *comment = line.split()
            print(_BEGIN, *textwrap.wrap(encoded), _END, line, sep="\n", file=file)
            for form in ("RFC4716", "OpenSSH"):
                print(f"Key No. {number} ({' '.join([algorithm, *comment])}) was installed in {form} format")


def take_snapshot(home: Path, name: str) -> None:
    """Copy the account's files into a read-only snapshot, as the Hetzner Console does."""
    snapshots = home / ".zfs/snapshot"
    snapshots.mkdir(parents=True, exist_ok=True)
    snapshots.chmod(0o755)
    shutil.copytree(home, snapshots / name, ignore=shutil.ignore_patterns(".zfs"))
    for path in (snapshots.parent, *snapshots.parent.rglob("*")):
        path.chmod(0o555 if path.is_dir() else 0o444)
        if os.geteuid() == 0:
            os.chown(path, _NOBODY, _NOBODY)


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["keys", directory, service_name, counter]:
            print_keys(Path(directory), service_name, counter)
        case ["shell", directory, *command]:
            run_shell(Path(directory), *command)
        case ["sftp", directory]:
            run_sftp(Path(directory))
        case ["snapshot", directory, snapshot_name]:
            take_snapshot(Path(directory), snapshot_name)
        case _:
            sys.exit("usage: storage-box keys|shell|sftp|snapshot HOME [ARGUMENT...]")
