"""Checks of credentials: separate for each vault, protected from other local users, and unable to delete backups.

A Storage Box obeys ``command=`` on port 23 only. Port 22 gives SFTP access to the whole account to every key that
``authorized_keys`` lists in RFC 4716 format, and ``install-ssh-key`` writes both formats.
"""

from __future__ import annotations

import os
import shlex
import stat
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

from ruamel.yaml import YAML
from ruamel.yaml.error import YAMLError

from drkit.common import process
from drkit.common.check_runner import CheckSpec, passed, skipped, warning
from drkit.common.errors import PreflightFailed
from drkit.common.findings import Finding
from drkit.config import secrets
from drkit.config.model import Config
from drkit.config.references import find_secret_references
from drkit.config.sections import Secret, VaultConfig
from drkit.escrow.key_rotation import NEXT_SUFFIX, PREVIOUS_SUFFIX
from drkit.setup.checks.vaults import run_remote
from drkit.vault import borg_command
from drkit.vault.points.signing import public_key_path

_KEYGEN_SECONDS = 20.0

SFTP_PORTS = {23: 22}
"""The second port of the same account, by the port in the vault's URL."""
_SSH_PORT = 22
SSH_FAILED = 255
_SFTP_SECONDS = 20.0
_CHECK_SECONDS = 90.0
_REMOVE_BLOCK_HINT = (
    "remove the key's block from '---- BEGIN SSH2 PUBLIC KEY ----' to '---- END SSH2 PUBLIC KEY ----' "
    "from .ssh/authorized_keys on the Storage Box"
)
_RESTRICT_HINT = (
    "start the key's line in .ssh/authorized_keys with "
    'restrict,command="borg-1.4 serve --append-only --restrict-to-repository PATH"'
)


def local_credential_checks(config: Config, file: Path | None) -> list[CheckSpec]:
    """Return the checks for a configuration that was read from ``file``."""
    return [
        CheckSpec("shared credentials", partial(_check_shared, config), warn_only=True),
        CheckSpec("file permissions", partial(_check_files, config, file), warn_only=True),
    ]


def _check_shared(config: Config) -> Finding:
    if shared := secrets.find_shared_credentials(config, _credential_identity):
        return warning("\n".join(shared), secrets.SHARED_CREDENTIALS_HINT)
    return passed("each vault has its own credentials")


def _credential_identity(credential: Secret | Path | None) -> str:
    if credential is None:
        return ""
    if isinstance(credential, Secret):
        return secrets.fetch(credential, "vault passphrase")
    argv = ["ssh-keygen", "-l", "-f", str(credential)]
    result = process.run(argv, deadline=_KEYGEN_SECONDS, env=process.clean_environment())
    return result.stdout.split()[1].decode() if result.status == 0 else str(credential.resolve())


def _check_files(config: Config, file: Path | None) -> Finding:
    private, trusted = _sensitive_files(config)
    if file is not None:
        trusted.add(file)
    readable = sorted(str(path) for path in private if _others_can_read(path))
    files = {path for path in private | trusted if os.access(path, os.F_OK)}
    directories = {parent for path in files for parent in (*path.absolute().parents, *path.resolve().parents)}
    writable = sorted(str(path) for path in files | directories if _others_can_write(path))
    problems = [f"{path} is readable by other users" for path in readable]
    problems += [f"{path} is writable by other users" for path in writable]
    if not problems:
        return passed("other users can neither read the secrets nor change the configuration")
    fixes = [shlex.join(["chmod", mode, *paths]) for mode, paths in (("go=", readable), ("go-w", writable)) if paths]
    return warning("\n".join(problems), "; ".join(fixes))


def _sensitive_files(config: Config) -> tuple[set[Path], set[Path]]:
    """Return the files that hold secrets, and the public files that decide what drkit trusts."""
    private = {Path(secrets.ENVIRONMENT_FILE)}
    trusted = set()
    for setting in find_secret_references(config):
        path = setting.value.file if isinstance(setting.value, Secret) else setting.value
        if path is None:
            continue
        if setting.config_path[-1] == "known_hosts":
            trusted.add(path)
        else:
            private |= {path, Path(f"{path}{PREVIOUS_SUFFIX}"), Path(f"{path}{NEXT_SUFFIX}")}
    if config.signing_key.file is not None:
        trusted.add(public_key_path(config.signing_key.file))
    if isinstance(config.cluster.kubeconfig, Path):
        private.update(_kubeconfig_secrets(config.cluster.kubeconfig))
    return private, trusted


def _kubeconfig_secrets(kubeconfig: Path) -> Iterator[Path]:

    with suppress(OSError, ValueError, YAMLError, LookupError, TypeError):  # the API check reports a broken file
        for entry in YAML(typ="safe", pure=True).load(kubeconfig)["users"]:
            for field in ("tokenFile", "client-key"):
                if field in entry["user"]:
                    yield kubeconfig.parent / entry["user"][field]


def _others_can_read(path: Path) -> bool:
    try:
        status = path.stat()
    except OSError:
        return False
    # Kubernetes and administrators hand a file of root to a service through the service's group.
    through_own_group = status.st_uid != os.geteuid() and status.st_gid == os.getegid()
    return bool(status.st_mode & (stat.S_IROTH if through_own_group else stat.S_IROTH | stat.S_IRGRP))


def _others_can_write(path: Path) -> bool:
    status = path.stat()
    if stat.S_ISDIR(status.st_mode) and status.st_mode & stat.S_ISVTX:
        return False
    if os.statvfs(path).f_flag & os.ST_RDONLY:  # Kubernetes mounts ConfigMaps read-only with mode 0777
        return False
    # With umask 002, files are writable by the user's private group.
    return bool(status.st_mode & (stat.S_IWOTH if status.st_gid == os.getegid() else stat.S_IWOTH | stat.S_IWGRP))


def ssh_key_checks(config: Config) -> list[CheckSpec]:
    """Return one check for each configured remote vault."""
    return [
        CheckSpec(
            f"SSH key of vault {name}", partial(_check_key, name, vault), _CHECK_SECONDS, depends_on=f"vault {name}"
        )
        for name, vault in config.vaults.items()
        if vault.is_remote and name not in config.derived_vaults
    ]


def _check_key(name: str, vault: VaultConfig) -> Finding:
    key = f"vaults.{name}.ssh.key"
    shell = run_remote(vault, ["pwd"])
    if shell.status == SSH_FAILED:
        return skipped(f"cannot log in: {process.tail(shell.stderr)}")
    volume_key = {f"vaults.{name}.ssh.volume_key": vault.ssh.volume_key} if vault.ssh.volume_key else {}
    if has_file_access(vault, shell):
        _check_second_port(vault, volume_key)
        access = f"shell or SFTP access on port {_port(vault)}"
        message = f"{key} is not append-only: it has {access} and can delete all backups"
        if vault.ssh.prune_key is not None:  # the user relies on append-only
            raise PreflightFailed(message, _RESTRICT_HINT)
        return warning(message, _RESTRICT_HINT)
    if untested := _check_second_port(vault, {key: vault.ssh.key, **volume_key}):
        return untested
    if vault.ssh.prune_key is not None and vault.ssh.prune_key.exists():
        message = f"{key} is restricted to Borg, but prune_key is on the same machine and can delete all backups"
        return warning(message, "prune from another machine, or rely on Storage Box snapshots")
    return passed(
        "restricted to Borg, no SFTP access; Borg does not reveal whether --append-only is set",
        "enable snapshots too: append-only does not stop a modified Borg client",
    )


def with_key(vault: VaultConfig, key: Path | None) -> VaultConfig:
    """Return a vault's settings for a login with another SSH key."""
    return vault.model_copy(update={"ssh": vault.ssh.model_copy(update={"key": key})})


def has_file_access(vault: VaultConfig, pwd: process.Completed) -> bool:
    """Return whether the vault's key has a shell or SFTP on the vault's port, given the result of running ``pwd``."""
    return pwd.stdout.startswith(b"/") or _try_sftp(vault, _port(vault), [vault.ssh.key]).status == 0


def _port(vault: VaultConfig) -> int:
    return urlsplit(vault.url).port or _SSH_PORT


def _check_second_port(vault: VaultConfig, keys: Mapping[str, Path | None]) -> Finding | None:
    """Raise ``PreflightFailed`` if a key has SFTP access there. Return a warning if that cannot be tested."""
    port = SFTP_PORTS.get(_port(vault))
    if not (port and keys):
        return None
    # One login offers all keys, because sshd blocks a client after a few failed ones (PerSourcePenalties).
    sftp = _try_sftp(vault, port, list(keys.values()))
    if sftp.status == 0:
        *others, last = keys
        setting = next((name for name in others if _try_sftp(vault, port, [keys[name]]).status == 0), last)
        raise PreflightFailed(
            f"{setting} bypasses append-only: it has SFTP access on port {port} and can delete all backups",
            _REMOVE_BLOCK_HINT,
        )
    if "Permission denied (" in sftp.stderr:
        return None
    message = f"cannot test {' and '.join(keys)} for SFTP access on port {port}: {process.tail(sftp.stderr)}"
    return warning(message, f"to be sure, {_REMOVE_BLOCK_HINT}")


def _try_sftp(vault: VaultConfig, port: int, keys: Sequence[Path | None]) -> process.Completed:
    url = urlsplit(vault.url)
    # Port 22 has its own host keys, which are not pinned. An unknown one must not look like a refused login, and
    # public key authentication gives an impostor nothing. OpenSSH uses the first value of each option.
    options = ["StrictHostKeyChecking=no", f"UserKnownHostsFile={os.devnull}", "ControlPath=none", "LogLevel=ERROR"]
    argv = ["sftp", "-b", os.devnull, "-P", str(port), *(f"-o{option}" for option in options)]
    argv += shlex.split(borg_command.remote_shell(with_key(vault, keys[0]).ssh))[1:]
    argv += (word for key in keys[1:] for word in ("-i", str(key)))
    argv.append(f"{url.username}@[{url.hostname}]" if url.username else f"[{url.hostname}]")
    try:
        return process.run(argv, deadline=_SFTP_SECONDS, env=process.clean_environment())
    except process.DeadlineExceeded as error:
        return process.Completed(SSH_FAILED, b"", str(error))
