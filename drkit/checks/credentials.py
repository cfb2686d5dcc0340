"""Checks of credentials: separate for each vault, protected from other local users, and unable to delete backups.

A Storage Box obeys ``command=`` on port 23 only. Port 22 gives SFTP access to the whole account to every key that
``authorized_keys`` lists in RFC 4716 format, and ``install-ssh-key`` writes both formats.
"""

from __future__ import annotations

import os
import shlex
import stat
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from drkit import process
from drkit.checks.result import Look, Seen
from drkit.config import secrets, shared_credentials
from drkit.config.model import Secret
from drkit.keys.passphrase import FORMER, NEXT
from drkit.keys.places import places
from drkit.points.signing import public_file

if TYPE_CHECKING:
    from collections.abc import Iterator

    from drkit.config.model import Config

_KEYGEN_SECONDS = 20.0


def looks(config: Config, file: Path | None) -> list[Look]:
    """Return the checks for a configuration that was read from ``file``."""
    return [
        Look("shared credentials", partial(_check_shared, config), warns=True),
        Look("file permissions", partial(_check_files, config, file), warns=True),
    ]


def _check_shared(config: Config) -> Seen:
    if shared := shared_credentials.find_shared(config, _identify):
        return Seen("\n".join(shared), warning=True, hint=shared_credentials.HINT)
    return Seen("each vault has its own credentials")


def _identify(credential: Secret | Path | None) -> str:
    if credential is None:
        return ""
    if isinstance(credential, Secret):
        return secrets.fetch(credential, "vault passphrase")
    argv = ["ssh-keygen", "-l", "-f", str(credential)]
    result = process.run(argv, deadline=_KEYGEN_SECONDS, env=process.clean_environment())
    return result.stdout.split()[1].decode() if result.status == 0 else str(credential.resolve())


def _check_files(config: Config, file: Path | None) -> Seen:
    private, trusted = _files(config)
    if file is not None:
        trusted.add(file)
    readable = sorted(str(path) for path in private if _others_can_read(path))
    files = {path for path in private | trusted if os.access(path, os.F_OK)}
    directories = {parent for path in files for parent in (*path.absolute().parents, *path.resolve().parents)}
    writable = sorted(str(path) for path in files | directories if _others_can_write(path))
    problems = [f"{path} is readable by other users" for path in readable]
    problems += [f"{path} is writable by other users" for path in writable]
    if not problems:
        return Seen("other users can neither read the secrets nor change the configuration")
    fixes = [shlex.join(["chmod", mode, *paths]) for mode, paths in (("go=", readable), ("go-w", writable)) if paths]
    return Seen("\n".join(problems), warning=True, hint="; ".join(fixes))


def _files(config: Config) -> tuple[set[Path], set[Path]]:
    """Return the files that hold secrets, and the public files that decide what drkit trusts."""
    private, trusted = {Path(secrets.ENVIRONMENT_FILE)}, set()
    for setting in places(config):
        path = setting.value.file if isinstance(setting.value, Secret) else setting.value
        if path is None:
            continue
        if setting.where[-1] == "known_hosts":
            trusted.add(path)
        else:
            private |= {path, Path(f"{path}{FORMER}"), Path(f"{path}{NEXT}")}
    if config.signing_key.file is not None:
        trusted.add(public_file(config.signing_key.file))
    if isinstance(config.cluster.kubeconfig, Path):
        private.update(_kubeconfig_secrets(config.cluster.kubeconfig))
    return private, trusted


def _kubeconfig_secrets(kubeconfig: Path) -> Iterator[Path]:
    from ruamel.yaml import YAML  # noqa: PLC0415 - slow to import, and only needed with a cluster
    from ruamel.yaml.error import YAMLError  # noqa: PLC0415 - see above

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
