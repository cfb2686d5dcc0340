"""Export of escrow bundles as a file or on paper, and the local record of the last export.

A bundle has the configuration and all keys, so that another machine can restore the backups. ``drkit keys export``
encrypts it to the public keys in ``escrow.recipients`` before anything of it is written to disk.

The record has no secrets, only their *fingerprints*: salted hashes, by which ``drkit status`` and ``drkit keys check``
notice that a key has changed since the export.
"""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

from drkit.common import state
from drkit.common.clock import format_timestamp
from drkit.common.errors import ConfigurationError
from drkit.common.findings import Finding, Severity
from drkit.common.state_files import StateFile
from drkit.common.values import Timestamp, Value
from drkit.config import loader
from drkit.config.in_pod import BUNDLE_KEY, KEYS_DIRECTORY
from drkit.config.model import Config
from drkit.escrow import bundle
from drkit.escrow.bundle import KeyMaterial, ListedItem, MissingItem, fingerprint_items
from drkit.escrow.collect_keys import collect_key_material
from drkit.escrow.printout import TRANSCRIPT_FILE, encode_paper_lines, render_printout
from drkit.escrow.recovery_instructions import render_readme
from drkit.vault.copies.stored import open_copies
from drkit.vault.points import archive_names

MAX_PRINTED_LINES = 240
"""About four pages. A larger bundle is printed with its essential items only."""

_NOT_NEEDED_TO_RESTORE = (".prune_key", ".prune_token", ".space_key", ".borg-key")
"""The endings of the names of items that may be missing without harm.

Credentials for pruning may be on another machine, and a Borg key is missing only if its vault has no repository.
"""
_EXPORT_HINT = "export a bundle and store it away from this machine: drkit keys export"

_log = logging.getLogger(__name__)


class EscrowExport(Value):
    """The result of an export. It describes the bundle file, or the printed bundle if there is no such file."""

    bundle: Path | None
    printable: Path | None
    sha256: str
    recipients: tuple[str, ...]
    items: list[ListedItem]
    missing: tuple[MissingItem, ...]


class ExportRecord(Value):
    """What this machine keeps of its last export, to notice when the bundle becomes outdated."""

    created: Timestamp
    file: str
    """The absolute path of the bundle file, or else of the printable page."""
    sha256: str
    """The digest of the encrypted bundle."""
    items: dict[str, str]
    """The fingerprints by item name."""
    missing: tuple[str, ...] = ()
    """The secrets that a restore may need and that could not be included."""
    opened: Timestamp | None = None
    """When a private key last opened this bundle."""


@dataclass(frozen=True)
class _EncryptedBundle:
    material: KeyMaterial
    armored: str

    @property
    def sha256(self) -> str:
        return hashlib.sha256(self.armored.encode()).hexdigest()


def export_escrow(
    config: Config, config_file: Path, bundle_file: Path | None, printable: Path | None, now: datetime
) -> EscrowExport:
    """Atomically write an escrow bundle, a printable page or both, and record their fingerprints.

    With locked copies, this also creates their missing keys, and keeps the bundle for ``drkit copy`` to upload.

    Raises:
        ConfigurationError: there is no recipient, a passphrase is missing, or a file cannot be written.
        DrkitError: a vault cannot be reached or opened.
    """
    config_text = loader.read_config_text(config_file)
    _require_parent_directory(bundle_file, "--output")
    _require_parent_directory(printable, "--printable")
    bundle.encrypt(b"", config.escrow.recipients)  # validate the recipients before contacting the vaults

    # The key of a locked copy belongs in the bundle even if nothing was copied yet.
    for copy in open_copies(config).values():
        copy.create_key()
    material = collect_key_material(config, config_text)

    created = now.replace(microsecond=0)
    exported = _encrypt_bundle(config, material, created, bundle_file)
    if bundle_file is not None:
        _write(bundle_file, exported.armored, "--output")
    keep_bundle(config, exported.armored)

    if printable is not None:
        printed = _write_printable(config, exported, created, printable)
        if bundle_file is None:
            exported = printed

    written_file = bundle_file or printable
    record = ExportRecord(
        created=created,
        file=str(written_file.absolute() if written_file else None),
        sha256=exported.sha256,
        items=fingerprint_items(config.cluster.name, exported.material.items),
        missing=needed_to_restore(material.missing),
    )
    last_export(config.cluster.name).write(record)

    return EscrowExport(
        bundle=bundle_file,
        printable=printable,
        sha256=exported.sha256,
        recipients=tuple(config.escrow.recipients),
        items=[ListedItem.model_validate(item, from_attributes=True) for item in exported.material.items],
        missing=exported.material.missing,
    )


def _require_parent_directory(file: Path | None, option: str) -> None:
    """Refuse to create the directory, which may be the mount point of an unplugged USB drive."""
    if file is not None and not file.resolve().parent.is_dir():
        raise ConfigurationError(f"{option} {file}: there is no directory {file.parent}", "is it mounted?")


def _encrypt_bundle(
    config: Config, material: KeyMaterial, created: datetime, file: Path | None = None
) -> _EncryptedBundle:
    """Build a bundle whose instructions refer to ``file``, or else to the transcript of a printed page."""
    manifest = bundle.build_manifest(material, created, config.escrow.recipients)
    readme = render_readme(material, created, bundle_name=file.name if file else TRANSCRIPT_FILE)

    packed = bundle.pack_bundle(material, manifest, readme)
    return _EncryptedBundle(material, armored=bundle.encrypt(packed, config.escrow.recipients))


def _write_printable(config: Config, complete: _EncryptedBundle, created: datetime, file: Path) -> _EncryptedBundle:
    """Write the printable page, and return the bundle that is on it."""
    printed = complete
    line_count = len(encode_paper_lines(complete.armored))
    if line_count > MAX_PRINTED_LINES:
        _log.info("printing only the essential items: the complete bundle would take %d lines", line_count)
        printed = _encrypt_bundle(config, complete.material.essentials(), created)

    page = render_printout(printed.material, config.escrow.recipients, created, printed.armored)
    _write(file, page, "--printable")
    return printed


def _write(file: Path, text: str, option: str) -> None:
    try:
        state.write_durably(file.resolve(), text)
    except OSError as error:
        raise ConfigurationError(f"{option} {file}: cannot be written: {error.strerror}") from error


def needed_to_restore(missing: tuple[MissingItem, ...]) -> tuple[str, ...]:
    """Return the names of the missing items that a restore may need."""
    return tuple(item.name for item in missing if not item.name.endswith(_NOT_NEEDED_TO_RESTORE))


def keep_bundle(config: Config, encrypted: str) -> None:
    """Keep an encrypted bundle in the state directory, if locked copies are configured.

    The copies include the bundle. They cannot rely on the exported file, because the user moves that away.
    """
    if config.copies:
        state.write_durably(_kept_bundle_path(config), encrypted)


def read_exported_bundle(config: Config, config_file: Path) -> bytes:
    """Return the encrypted bundle that ``keep_bundle`` has kept, or no bytes. A pod gets it from its Secret."""
    if config.is_in_pod:
        file = config_file.parent / KEYS_DIRECTORY / BUNDLE_KEY
    else:
        file = _kept_bundle_path(config)

    return file.read_bytes() if file.exists() else b""


def _kept_bundle_path(config: Config) -> Path:
    return last_export(config.cluster.name).path.with_suffix(".age")


def default_bundle_path(config: Config) -> Path:
    """Return a path such as ``shop.escrow.age``, relative to the working directory."""
    return Path(f"{archive_names.slug(config.cluster.name)}.escrow.age")


def generated_key_path(config: Config, config_file: Path) -> Path:
    """Return where ``drkit init`` leaves the bundle's private key for the user to take away."""
    return config_file.resolve().with_name(f"{archive_names.slug(config.cluster.name)}.escrow-key")


def last_export(cluster: str) -> StateFile[ExportRecord | None]:
    """Return this machine's record of the last export. It reads as None before the first one."""
    path = state.state_dir() / "escrow" / f"{archive_names.slug(cluster)}.json"
    return StateFile(path, ExportRecord, default=None)


def compare_escrow(config: Config, config_text: str) -> Finding:
    """Compare the current keys with the last export from this machine. This opens the vaults.

    Returns:
        A failure if there is no export, or if it is outdated or incomplete.

    Raises:
        DrkitError: see ``collect_key_material``.
    """
    last = last_export(config.cluster.name).read()
    if last is None:
        return Finding(message="no escrow: if this machine is lost, so are the keys to the backups", hint=_EXPORT_HINT)

    created = format_timestamp(last.created)
    current = collect_key_material(config, config_text)
    if changes := describe_escrow_changes(last, current):
        return Finding(message=f"the escrow of {created} is out of date: {'; '.join(changes)}", hint=_EXPORT_HINT)
    if last.missing:
        return Finding(message=f"the escrow of {created} is missing {', '.join(last.missing)}", hint=_EXPORT_HINT)

    return Finding(severity=Severity.OK, message=f"exported {created}, and nothing has changed since")


def describe_escrow_changes(record: ExportRecord, current: KeyMaterial) -> list[str]:
    """Return a message for each item that was added, changed or removed since the export.

    Items that cannot be read now are ignored, because other checks report them.
    """
    fingerprints = fingerprint_items(current.cluster, current.items)

    messages = []
    for name in _added_or_changed(record, fingerprints):
        if name in record.items:
            messages.append(f"{name} has changed since")
        else:
            messages.append(f"{name} is not in the bundle")

    unreadable = {item.name for item in current.missing}
    for name in record.items:
        if name not in fingerprints and name not in unreadable:
            messages.append(f"{name} is no longer used")

    return messages


def outdated_items(record: ExportRecord, current: KeyMaterial) -> list[str]:
    """Return the names of the items that were added or changed since the export, such as ``signing_key``."""
    return _added_or_changed(record, fingerprint_items(current.cluster, current.items))


def _added_or_changed(record: ExportRecord, fingerprints: Mapping[str, str]) -> list[str]:
    return [name for name, fingerprint in fingerprints.items() if record.items.get(name) != fingerprint]
