"""SSH host keys: scanning, recording in known_hosts, OpenSSH options, and the error for a vault's unknown key."""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from drkit.common import process, state
from drkit.common.errors import ConfigurationError, HostKeyError, VaultUnreachable

if TYPE_CHECKING:
    from drkit.config.sections import VaultSsh


SSH_PORT = 22
_SCAN_SECONDS = 15
_KEY_LINE_FIELDS = 3
_KEY_TYPES = "ed25519,ecdsa,rsa"
"""Each takes a connection without a login, which sshd counts against the client (sshd_config, PerSourcePenalties)."""


@dataclass(frozen=True)
class HostKey:
    """One line of known_hosts: host name, key type and base64 key."""

    host: str
    kind: str
    key: str

    @property
    def fingerprint(self) -> str:
        """The fingerprint in OpenSSH's format, ``SHA256:…``."""
        digest = hashlib.sha256(base64.b64decode(self.key)).digest()
        return "SHA256:" + base64.b64encode(digest).decode().rstrip("=")

    @property
    def line(self) -> str:
        """The line for known_hosts."""
        return f"{self.host} {self.kind} {self.key}"


def parse_host_keys(text: str) -> tuple[HostKey, ...]:
    """Parse ``ssh-keyscan`` or ``ssh-keygen -F`` output, skipping comments and malformed lines."""
    keys = []
    for line in text.splitlines():
        fields = line.split()
        if len(fields) >= _KEY_LINE_FIELDS and not line.startswith(("#", "@")):
            try:
                base64.b64decode(fields[2], validate=True)
            except ValueError:
                continue
            keys.append(HostKey(*fields[:3]))
    return tuple(keys)


def _host_and_port(url: str) -> tuple[str, int]:
    parts = urlsplit(url)
    return parts.hostname or "", parts.port or SSH_PORT


def scan_host_keys(url: str) -> tuple[HostKey, ...]:
    """Return the keys that the host offers; none if it is unreachable."""
    host, port = _host_and_port(url)
    argv = ["ssh-keyscan", "-t", _KEY_TYPES, "-T", "10", "-p", str(port), host]
    try:
        result = process.run(argv, deadline=_SCAN_SECONDS)
    except (OSError, process.DeadlineExceeded):
        return ()
    return parse_host_keys(result.stdout.decode(errors="replace"))


def known_host_keys(url: str, ssh: VaultSsh) -> tuple[HostKey, ...]:
    """Return the host's keys in known_hosts."""
    return parse_host_keys(_find_host(*_host_and_port(url), _known_hosts(ssh)))


def trusted_host_keys(host: str, port: int, file: Path | None) -> tuple[HostKey, ...]:
    """Return the keys that OpenSSH would accept for a host, by default from the user's and the system's known_hosts."""
    text = _known_lines(host, port, file)
    revoked = {word for line in text.splitlines() if line.lstrip().startswith("@revoked") for word in line.split()}
    return tuple(key for key in parse_host_keys(text) if key.key not in revoked)


def has_host_authority(host: str, port: int, file: Path | None) -> bool:
    """Return whether known_hosts has a ``@cert-authority`` line for the host."""
    return any(line.lstrip().startswith("@cert-authority") for line in _known_lines(host, port, file).splitlines())


def write_known_hosts(
    file: Path, keys: Mapping[str, Sequence[str]], port: int, *, others: Iterable[Path | None]
) -> None:
    """Write a file that trusts exactly ``keys`` for their hosts, and for other hosts what the files ``others`` trust.

    None stands for the user's own known_hosts.
    """
    lines: list[str] = []
    for other in filter(Path.exists, (path or Path.home() / ".ssh/known_hosts" for path in others)):
        found = (line.split() for host in keys for line in _find_host(host, port, other).splitlines())
        stale = [words[:3] for words in found if "@revoked" not in words]
        lines += [line for line in other.read_text("utf-8", "replace").splitlines() if line.split()[:3] not in stale]
    for host, trusted in keys.items():
        lines += [f"{known_hosts_name(host, port)} {key}" for key in trusted]
    state.write_durably(file, "".join(f"{line}\n" for line in dict.fromkeys(lines)))


def known_hosts_name(host: str, port: int) -> str:
    """Return the first field of a host's line in known_hosts."""
    return host if port == SSH_PORT else f"[{host}]:{port}"


def _known_lines(host: str, port: int, file: Path | None) -> str:
    files = [file.expanduser()] if file else [Path.home() / ".ssh/known_hosts", Path("/etc/ssh/ssh_known_hosts")]
    text = "".join(_find_host(host, port, path) for path in files)
    if not parse_host_keys(text) and port != SSH_PORT:
        text += "".join(_find_host(host, SSH_PORT, path) for path in files)
    return text


def _find_host(host: str, port: int, file: Path) -> str:
    """Return the host's lines in a known_hosts file. Unlike paramiko, ssh-keygen understands patterns and markers."""
    if not file.exists():
        return ""
    name = known_hosts_name(host, port)
    result = process.run(["ssh-keygen", "-F", name.lower(), "-f", str(file)], deadline=_SCAN_SECONDS)
    return result.stdout.decode(errors="replace")


def _known_hosts(ssh: VaultSsh) -> Path:
    return ssh.known_hosts or Path.home() / ".ssh/known_hosts"


def host_key_error(vault: str, url: str, ssh: VaultSsh) -> HostKeyError:
    """Return the error for an unknown or changed key, with fingerprints and the command to accept it."""
    scanned = scan_host_keys(url)
    recorded = known_host_keys(url, ssh)
    lines = [f"  offered now: {key.fingerprint} ({key.kind})" for key in scanned]
    lines += [f"  known_hosts: {key.fingerprint} ({key.kind})" for key in recorded]
    problem = "has changed" if recorded else "is unknown"
    new = next((key for key in scanned if key.kind == "ssh-ed25519"), scanned[0] if scanned else None)
    hint = "compare the fingerprint with the one that the provider shows"
    if recorded:
        hint += "; a changed key can be an attack"
    if new is not None:
        hint += f"; if it is right: drkit check --trust-host-key {new.fingerprint}"
    return HostKeyError(
        "\n".join([f"vault {vault} ({url}): the host key {problem} ({_known_hosts(ssh)})", *lines]), hint
    )


def accept_host_key(url: str, ssh: VaultSsh, fingerprint: str) -> HostKey:
    """Replace the host's keys in known_hosts with the offered key that has this fingerprint.

    Raises:
        VaultUnreachable: the host offers no key now.
        HostKeyError: no offered key has this fingerprint; nothing was changed.
        ConfigurationError: known_hosts cannot be written.
    """
    scanned = scan_host_keys(url)
    if not scanned:
        raise VaultUnreachable(f"{url}: the host offers no key", "check address, port and network")
    key = next((key for key in scanned if key.fingerprint == fingerprint), None)
    if key is None:
        listed = ", ".join(f"{key.fingerprint} ({key.kind})" for key in scanned)
        raise HostKeyError(f"{url} does not offer {fingerprint} but {listed}", "nothing was changed")
    file = _known_hosts(ssh)
    try:
        file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        if file.exists():
            process.run(["ssh-keygen", "-R", key.host, "-f", str(file)], deadline=_SCAN_SECONDS)
        with file.open("a", encoding="utf-8") as lines:
            lines.write(key.line + "\n")
    except OSError as error:
        raise ConfigurationError(f"{file}: cannot be written: {error.strerror}") from error
    return key


def trust_options(ssh: VaultSsh) -> list[str]:
    """Return the ``ssh_config`` options that restrict OpenSSH to the configured known_hosts file and key."""
    options = []
    if ssh.known_hosts is not None:
        options += [f"UserKnownHostsFile={_quote_path(ssh.known_hosts)}", "GlobalKnownHostsFile=none"]
    if ssh.key is not None:
        options += ["IdentitiesOnly=yes", f"IdentityFile={_quote_path(ssh.key)}"]
    return options


def _quote_path(path: Path) -> str:
    """Quote a path for ``ssh_config``, where ``%`` starts a token."""
    escaped = str(path).replace("%", "%%").replace("\\", "\\\\").replace('"', '\\"')
    return f'"{escaped}"'
