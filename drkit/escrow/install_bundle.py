"""Make an escrow bundle the configuration of this machine."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from itertools import count
from pathlib import Path

from drkit.common import state
from drkit.common.config_location import user_config_directory
from drkit.common.errors import ConfigurationError, WrongKey
from drkit.common.progress import Confirm
from drkit.config.loader import load_config
from drkit.config.references import find_secret_references
from drkit.config.sections import Secret
from drkit.escrow import bundle
from drkit.escrow.bundle import CONFIG, KEYS, MANIFEST, README, Bundle
from drkit.escrow.open_bundle import configured_commands, extract_files, read_encrypted_bundle, record_extracted
from drkit.vault.points.archive_names import slug

_IDENTITY_PATTERNS = ("*escrow*key*", "*identity*")


def find_identity(file: Path) -> Path | None:
    """Return a private key that opens a bundle: beside it, in the working directory or in ``~/.ssh``."""
    encrypted = read_encrypted_bundle(file)
    nearby = [path for place in (file.parent, Path()) for pattern in _IDENTITY_PATTERNS for path in place.glob(pattern)]
    for candidate in filter(Path.is_file, (*nearby, *Path.home().glob(".ssh/id_*"))):
        with suppress(ConfigurationError, WrongKey):
            bundle.decrypt(encrypted, bundle.read_identity(candidate))
            return candidate
    return None


def install_bundle(escrow: Bundle, file: Path, confirm: Confirm, *, scratch: Path | None = None) -> Path:
    """Return the bundle's ``drkit.yaml`` in a lasting directory. One from an earlier call keeps its changes.

    Args:
        scratch: a temporary directory to use instead of creating the lasting one.
    """
    directory = _lasting_directory(escrow.manifest.cluster, {MANIFEST: escrow.files[MANIFEST]})
    if not (directory / CONFIG).exists():
        if commands := configured_commands(escrow):
            confirm(f"a public key is enough to forge a bundle, and this one runs: {'; '.join(commands)}")
        directory = scratch / "escrow" if scratch else directory
        extract_files(escrow.files, directory)
        if not scratch:
            record_extracted(escrow, file, directory)
    return directory / CONFIG


def keep_opened_bundle(file: Path) -> Path:
    """Copy a bundle that was opened in memory to a lasting directory, and return the ``drkit.yaml`` to use.

    The old ``drkit.yaml`` becomes a link, so that commands and processes that still name it follow.
    """
    file = file.resolve()
    opened = file.parent
    config = load_config(file)
    if not (opened / MANIFEST).exists() or not state.is_in_memory(file) or state.is_in_memory(user_config_directory()):
        return file
    # Not the entire directory: by now it may contain the identity, or extracted dumps.
    values = (reference.value for reference in find_secret_references(config))
    named = [value.file if isinstance(value, Secret) else value for value in values]
    paths = (path.resolve() for path in (opened / MANIFEST, opened / README, *opened.glob(f"{KEYS}/*"), *named) if path)
    inside = (path for path in paths if path.is_relative_to(opened) and path.is_file())
    files = {str(path.relative_to(opened)): path.read_bytes() for path in inside} | {CONFIG: file.read_bytes()}
    lasting = _lasting_directory(config.cluster.name, files) / CONFIG
    if not lasting.exists():
        extract_files(files, lasting.parent)
    link = file.with_name(f".{file.name}.link")
    link.unlink(missing_ok=True)
    link.symlink_to(lasting)
    link.replace(file)
    return lasting


def _lasting_directory(cluster: str, files: Mapping[str, bytes]) -> Path:
    """Return the first directory that is unused or has these files. Commands find the first one without --config."""

    def is_usable(directory: Path) -> bool:
        same = ((directory / name).is_file() and (directory / name).read_bytes() == files[name] for name in files)
        return not any(directory.glob("*")) or all(same)

    base = user_config_directory()
    return next(filter(is_usable, (base / f"{slug(cluster)}-{number}" if number else base for number in count())))
