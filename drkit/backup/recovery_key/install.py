"""Make an opened configuration that of this machine. Its keys are written unencrypted."""

from __future__ import annotations

import itertools
import logging
import os
import shutil
from collections.abc import Callable, Mapping
from pathlib import Path

from drkit.backup.recovery_key.fetch import OpenedConfiguration
from drkit.backup.recovery_key.key import KeyRecord, read_record, record_file
from drkit.backup.recovery_key.publish import Publication, last_publication
from drkit.backup.recovery_key.risk_record import recover_risks
from drkit.backup.recovery_key.sealed import CONFIG, KEYS, seal
from drkit.common import state
from drkit.common.config_location import user_config_directory
from drkit.common.errors import ConfigurationError, NewerFormat, TargetNotEmpty
from drkit.config.loader import load_config
from drkit.config.model import Config
from drkit.config.references import find_secret_references
from drkit.config.sections import Secret

MEMORY = Path("/dev/shm")  # noqa: S108 - only a private directory is created in it

_log = logging.getLogger(__name__)


def install(opened: OpenedConfiguration, directory: Path) -> Path:
    """Write all files into a new or empty directory, and return its ``drkit.yaml``. Raises as ``extract_files``."""
    file = directory / CONFIG
    record = opened.record.replace(opened=_digest_files(opened), continues=opened.sealed.revision)

    extract_files({**opened.files, record_file(file).name: record.model_dump_json(indent=2).encode()}, directory)
    recover_risks(opened.config.cluster.name, opened.sealed.accepted_risks)

    # If the vault has lost the sealed configuration, this is the only place with the saved Borg keys.
    if not last_publication(record).read().text:
        last_publication(record).write(Publication(text=seal(opened.sealed, record)))

    return file


def choose_directory(opened: OpenedConfiguration) -> Path:
    """Return where these files were installed before, or else an unused directory for them."""

    def is_installation(record: KeyRecord) -> bool:
        has_published_them = bool(record.opened) and record.machine == opened.sealed.machine
        return has_published_them or record.opened == _digest_files(opened)

    return _find_directory(opened.record.setup, is_installation)


def _digest_files(opened: OpenedConfiguration) -> str:
    return opened.record.digest(repr(sorted(opened.files.items())).encode())


def _find_directory(setup: str, is_wanted: Callable[[KeyRecord], bool]) -> Path:
    """Return the first directory that is unused or has a wanted record.

    The first choice is the user's configuration directory, which commands find without ``--config``. Its
    subdirectories ``SETUP-1``, ``SETUP-2``, … follow.
    """

    def is_usable(directory: Path) -> bool:
        if not any(directory.glob("*")):
            return True

        try:
            record = read_record(directory / CONFIG)
        except (ConfigurationError, NewerFormat):
            return False
        return record is not None and is_wanted(record)

    base = user_config_directory()
    numbered = (base / f"{setup}-{number}" for number in itertools.count(1))
    return next(filter(is_usable, itertools.chain([base], numbered)))


def move_to_disk(file: Path) -> Path:
    """Copy a configuration that was opened in memory, as in ``/dev/shm``, to the user's configuration directory.

    The old ``drkit.yaml`` becomes a link, so that commands and processes that still name it follow.

    Returns:
        The ``drkit.yaml`` to use from now on. That is ``file``, resolved, if it was not opened in memory, or if the
        configuration directory is in memory too.
    """
    file = file.resolve()
    if not state.is_in_memory(file) or state.is_in_memory(user_config_directory()):
        return file

    record = read_record(file)
    if record is None or not record.opened:
        return file

    lasting_file = _find_directory(record.setup, lambda other: other == record) / CONFIG
    if not lasting_file.exists():
        _log.info("copying the configuration to %s: a reboot empties %s", lasting_file.parent, file.parent)
        extract_files(_read_files_to_keep(load_config(file), file), lasting_file.parent)

    # The link is renamed into place, so that the old path is never missing.
    link = file.with_name(f".{file.name}.link")
    link.unlink(missing_ok=True)
    link.symlink_to(lasting_file)
    link.replace(file)

    return lasting_file


def _read_files_to_keep(config: Config, config_file: Path) -> dict[str, bytes]:
    """Return, by relative path, the opened files and the secrets that were configured beside them.

    The rest of the directory is left behind: by now it may contain the recovery key, or extracted dumps.
    """
    directory = config_file.parent
    candidates = [record_file(config_file), *directory.glob(f"{KEYS}/*")]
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


def extract_files(files: Mapping[str, bytes], directory: Path) -> None:
    """Atomically write the decrypted files into a directory that only its owner can access.

    Raises:
        TargetNotEmpty: the directory is not empty.
        ConfigurationError: the directory cannot be written.
    """
    directory = directory.absolute()
    if directory.exists() and any(directory.iterdir()):
        raise TargetNotEmpty(f"{directory} is not empty; nothing was written", "choose a new directory")

    staging = directory.with_name(f".{directory.name}.partial")
    try:
        shutil.rmtree(staging, ignore_errors=True)  # a killed run may have left it
        staging.mkdir(mode=0o700, parents=True)
        for name, content in files.items():
            _write_private_file(staging / name, content)

        staging.replace(directory)
        state.sync_directory(directory.parent)
    except OSError as error:
        raise ConfigurationError(f"--output {directory}: cannot be written: {error.strerror}") from error
    finally:
        shutil.rmtree(staging, ignore_errors=True)


def _write_private_file(path: Path, content: bytes) -> None:
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)

    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    with os.fdopen(descriptor, "wb") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())
