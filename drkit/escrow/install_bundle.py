"""Make an escrow bundle the configuration of this machine.

After a disaster, a new machine has only the bundle: an encrypted file with ``drkit.yaml`` and all keys. Two commands
write these to the user's configuration directory, unencrypted. ``drkit restore --escrow`` calls ``install_bundle``.
``drkit adopt`` calls ``keep_opened_bundle``, because the user may have opened the bundle where a reboot deletes it.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from pathlib import Path

from drkit.common import state
from drkit.common.config_location import user_config_directory
from drkit.common.errors import ConfigurationError, WrongKey
from drkit.common.progress import Confirm
from drkit.config.loader import load_config
from drkit.config.model import Config
from drkit.config.references import find_secret_references
from drkit.config.sections import Secret
from drkit.escrow import bundle
from drkit.escrow.bundle import CONFIG, KEYS, MANIFEST, README, Bundle
from drkit.escrow.open_bundle import configured_commands, extract_files, read_encrypted_bundle, record_extracted
from drkit.vault.points.archive_names import slug

_IDENTITY_PATTERNS = ("*escrow*key*", "*identity*")

_log = logging.getLogger(__name__)


def find_identity(file: Path) -> Path | None:
    """Look for a private key that opens a bundle: beside it, in the working directory, and in ``~/.ssh``.

    Raises:
        ConfigurationError: the bundle cannot be read.
        VerificationFailed: the file is damaged or is not a bundle.
    """
    encrypted = read_encrypted_bundle(file)

    candidates: list[Path] = []
    for directory in (file.parent, Path()):
        for pattern in _IDENTITY_PATTERNS:
            candidates.extend(directory.glob(pattern))
    candidates.extend(Path.home().glob(".ssh/id_*"))

    for candidate in candidates:
        if candidate.is_file() and _opens_bundle(candidate, encrypted):
            return candidate

    _log.info("none of %d possible key files opens %s", len(candidates), file)
    return None


def _opens_bundle(key_file: Path, encrypted: bytes) -> bool:
    try:
        bundle.decrypt(encrypted, bundle.read_identity(key_file))
    except (ConfigurationError, WrongKey):
        return False
    return True


def install_bundle(escrow: Bundle, file: Path, confirm: Confirm, *, scratch: Path | None = None) -> Path:
    """Extract a bundle into the user's configuration directory, and return the path of its ``drkit.yaml``.

    If the same bundle was installed before, that installation is used, with all changes that were made to it.

    Args:
        file: the encrypted file that ``escrow`` came from.
        confirm: is called before anything is written, if the bundle's configuration runs commands. It raises if the
            user declines.
        scratch: a temporary directory to extract into instead. Otherwise, the bundle is also recorded as this
            machine's last export, unless it has one.
    """
    directory = _lasting_directory(escrow.manifest.cluster, {MANIFEST: escrow.files[MANIFEST]})
    if (directory / CONFIG).exists():
        _log.info("using %s: this bundle was installed there before", directory)
        return directory / CONFIG

    if commands := configured_commands(escrow):
        confirm(f"a public key is enough to forge a bundle, and this one runs: {'; '.join(commands)}")

    if scratch:
        temporary_directory = scratch / "escrow"
        extract_files(escrow.files, temporary_directory)
        return temporary_directory / CONFIG

    extract_files(escrow.files, directory)
    record_extracted(escrow, file, directory)
    return directory / CONFIG


def keep_opened_bundle(file: Path) -> Path:
    """Copy a bundle that was opened in memory, as in ``/dev/shm``, to the user's configuration directory.

    The old ``drkit.yaml`` becomes a link, so that commands and processes that still name it follow.

    Returns:
        The ``drkit.yaml`` to use from now on. That is ``file``, resolved, if it belongs to no such bundle, or if the
        configuration directory is in memory too.
    """
    file = file.resolve()
    config = load_config(file)

    is_bundle_in_memory = (file.parent / MANIFEST).exists() and state.is_in_memory(file)
    if not is_bundle_in_memory or state.is_in_memory(user_config_directory()):
        return file

    files = _read_files_to_keep(config, file)
    lasting_file = _lasting_directory(config.cluster.name, files) / CONFIG
    if not lasting_file.exists():
        _log.info("copying the opened bundle to %s: a reboot empties %s", lasting_file.parent, file.parent)
        extract_files(files, lasting_file.parent)

    # The link is renamed into place, so that the old path is never missing.
    link = file.with_name(f".{file.name}.link")
    link.unlink(missing_ok=True)
    link.symlink_to(lasting_file)
    link.replace(file)

    return lasting_file


def _read_files_to_keep(config: Config, config_file: Path) -> dict[str, bytes]:
    """Return, by relative path, the files of an opened bundle and the secrets that were configured beside them.

    The rest of the directory is left behind: by now it may contain the identity, or extracted dumps.
    """
    directory = config_file.parent
    candidates = [directory / MANIFEST, directory / README, *directory.glob(f"{KEYS}/*")]
    for reference in find_secret_references(config):
        secret_file = reference.value.file if isinstance(reference.value, Secret) else reference.value
        if secret_file is not None:
            candidates.append(secret_file)

    files = {}
    for candidate in candidates:
        path = candidate.resolve()
        if path.is_relative_to(directory) and path.is_file():
            files[str(path.relative_to(directory))] = path.read_bytes()

    files[CONFIG] = config_file.read_bytes()
    return files


def _lasting_directory(cluster: str, files: Mapping[str, bytes]) -> Path:
    """Return the first directory that is unused, or that has these files already.

    The first choice is the user's configuration directory, which commands find without ``--config``. Its
    subdirectories ``CLUSTER-1``, ``CLUSTER-2``, … follow.
    """
    base = user_config_directory()

    directory = base
    number = 0
    while not _is_unused_or_has(directory, files):
        number += 1
        directory = base / f"{slug(cluster)}-{number}"

    return directory


def _is_unused_or_has(directory: Path, files: Mapping[str, bytes]) -> bool:
    if not any(directory.glob("*")):
        return True

    for name, content in files.items():
        path = directory / name
        if not path.is_file() or path.read_bytes() != content:
            return False
    return True
