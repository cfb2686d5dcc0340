"""Export of escrow bundles as a file or on paper, and the local record of the last export.

Secrets are encrypted before anything is written to disk. The record contains only fingerprints.
"""

from __future__ import annotations

import hashlib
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
from drkit.escrow.paper_copy import TRANSCRIPT_FILE, encode_paper_lines, render_paper_copy
from drkit.escrow.recovery_instructions import render_readme
from drkit.vault.copies.stored import open_copies
from drkit.vault.points import archive_names

MAX_PRINTED_LINES = 240
"""About four pages. A larger bundle is printed with its essential items only."""

_NOT_NEEDED_TO_RESTORE = (".prune_key", ".prune_token", ".borg-key")
"""Credentials for pruning belong on another machine, and a Borg key is missing only without a repository."""
_HINT = "export a bundle and store it away from this machine: drkit keys export"


class EscrowExport(Value):
    """The result of an export. ``sha256`` is that of the bundle file, or else of the printed bundle."""

    bundle: Path | None
    printable: Path | None
    sha256: str
    recipients: tuple[str, ...]
    items: list[ListedItem]
    missing: tuple[MissingItem, ...]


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

    Raises:
        ConfigurationError: there is no recipient, a passphrase is missing, or a file cannot be written.
        DrkitError: a vault cannot be reached or opened.
    """
    text = loader.read_config_text(config_file)
    _require_parent_directory(bundle_file, "--output")
    _require_parent_directory(printable, "--printable")
    bundle.encrypt(b"", config.escrow.recipients)  # validate the recipients before contacting the vaults
    for copy in open_copies(config).values():
        copy.create_key()
    material = collect_key_material(config, text)
    created = now.replace(microsecond=0)
    encrypted = _encrypt_bundle(config, material, created, bundle_file)
    if bundle_file is not None:
        _write(bundle_file, encrypted.armored, "--output")
    keep_bundle(config, encrypted.armored)
    if printable is not None:
        printed = encrypted
        if len(encode_paper_lines(encrypted.armored)) > MAX_PRINTED_LINES:
            printed = _encrypt_bundle(config, material.essentials(), created)
        page = render_paper_copy(printed.material, config.escrow.recipients, created, printed.armored)
        _write(printable, page, "--printable")
        encrypted = printed if bundle_file is None else encrypted
    written = bundle_file or printable
    items = fingerprint_items(config.cluster.name, encrypted.material.items)
    record = ExportRecord(
        created=created,
        file=str(written and written.absolute()),
        sha256=encrypted.sha256,
        items=items,
        missing=needed_to_restore(material.missing),
    )
    last_export(config.cluster.name).write(record)
    return EscrowExport(
        bundle=bundle_file,
        printable=printable,
        sha256=encrypted.sha256,
        recipients=tuple(config.escrow.recipients),
        items=[ListedItem.model_validate(item, from_attributes=True) for item in encrypted.material.items],
        missing=encrypted.material.missing,
    )


def read_exported_bundle(config: Config, config_file: Path) -> bytes:
    """Return the encrypted bundle that the last export has kept for the locked copies, or no bytes."""
    file = config_file.parent / KEYS_DIRECTORY / BUNDLE_KEY if config.is_in_pod else _kept_bundle(config)
    return file.read_bytes() if file.exists() else b""


def keep_bundle(config: Config, encrypted: str) -> None:
    """Keep an encrypted bundle for the locked copies, if there are any. The user moves the exported file away."""
    if config.copies:
        state.write_durably(_kept_bundle(config), encrypted)


def _kept_bundle(config: Config) -> Path:
    return last_export(config.cluster.name).path.with_suffix(".age")


def needed_to_restore(missing: tuple[MissingItem, ...]) -> tuple[str, ...]:
    """Return the names of the missing items that a restore may need."""
    return tuple(item.name for item in missing if not item.name.endswith(_NOT_NEEDED_TO_RESTORE))


def _encrypt_bundle(
    config: Config, material: KeyMaterial, created: datetime, file: Path | None = None
) -> _EncryptedBundle:
    manifest = bundle.build_manifest(material, created, config.escrow.recipients)
    text = render_readme(material, created, file.name if file else TRANSCRIPT_FILE)
    packed = bundle.pack_bundle(material, manifest, text)
    return _EncryptedBundle(material, bundle.encrypt(packed, config.escrow.recipients))


def _require_parent_directory(file: Path | None, option: str) -> None:
    """Refuse to create the directory, which may be the mount point of an unplugged USB drive."""
    if file is not None and not file.resolve().parent.is_dir():
        raise ConfigurationError(f"{option} {file}: there is no directory {file.parent}", "is it mounted?")


def _write(file: Path, text: str, option: str) -> None:
    try:
        state.write_durably(file.resolve(), text)
    except OSError as error:
        raise ConfigurationError(f"{option} {file}: cannot be written: {error.strerror}") from error


def default_bundle_path(config: Config) -> Path:
    """Return the default bundle path, relative to the working directory."""
    return Path(f"{archive_names.slug(config.cluster.name)}.escrow.age")


def generated_key_path(config: Config, config_file: Path) -> Path:
    """Return where ``drkit init`` leaves the bundle's private key for the user to take away."""
    return config_file.resolve().with_name(f"{archive_names.slug(config.cluster.name)}.escrow-key")


class ExportRecord(Value):
    """The last export: its time (UTC), file, SHA-256 and item fingerprints by name."""

    created: Timestamp
    file: str
    sha256: str
    items: dict[str, str]
    missing: tuple[str, ...] = ()
    """The secrets that a restore may need and that could not be included."""
    opened: Timestamp | None = None
    """When a private key last opened this bundle."""


def last_export(cluster: str) -> StateFile[ExportRecord | None]:
    """Return this machine's record of the last export."""
    return StateFile(state.state_dir() / "escrow" / f"{archive_names.slug(cluster)}.json", ExportRecord, default=None)


def outdated_items(record: ExportRecord, current: KeyMaterial) -> list[str]:
    """Return the names of the items that were added or changed since the export."""
    return _changed_names(record, fingerprint_items(current.cluster, current.items))


def _changed_names(record: ExportRecord, hashes: Mapping[str, str]) -> list[str]:
    return [name for name, fingerprint in hashes.items() if record.items.get(name) != fingerprint]


def describe_escrow_changes(record: ExportRecord, current: KeyMaterial) -> list[str]:
    """Return a message for each item that changed since the export.

    Items that cannot be read now are ignored, because other checks report them.
    """
    hashes = fingerprint_items(current.cluster, current.items)
    messages = [
        f"{name} is not in the bundle" if name not in record.items else f"{name} has changed since"
        for name in _changed_names(record, hashes)
    ]
    unreadable = {item.name for item in current.missing}
    return messages + [
        f"{name} is no longer used" for name in record.items if name not in hashes and name not in unreadable
    ]


def compare_escrow(config: Config, config_text: str) -> Finding:
    """Compare the current keys with the last export from this machine.

    Raises:
        DrkitError: see ``collect_key_material``.
    """
    last = last_export(config.cluster.name).read()
    if last is None:
        return Finding(message="no escrow: if this machine is lost, so are the keys to the backups", hint=_HINT)
    created = format_timestamp(last.created)
    if changes := describe_escrow_changes(last, collect_key_material(config, config_text)):
        return Finding(message=f"the escrow of {created} is out of date: {'; '.join(changes)}", hint=_HINT)
    if last.missing:
        return Finding(message=f"the escrow of {created} is missing {', '.join(last.missing)}", hint=_HINT)
    return Finding(severity=Severity.OK, message=f"exported {created}, and nothing has changed since")
