"""Export of escrow bundles as a file or on paper, and the local record of the last export.

Secrets are encrypted before anything is written to disk. The record contains only fingerprints.

The printable page is self-contained HTML. The bundle is printed as lines such as ``12/85: YWdl LWVu Y3J5 … - 9f3c``:
line number, line count, groups of age's armor, and the CRC-16 (CCITT) of all three in hex. The armor contains no
hyphen, so the checksum is unambiguous.
"""

from __future__ import annotations

import hashlib
import json
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from pydantic import TypeAdapter

from drkit import __version__
from drkit.backup.escrow import bundle, paper_copy
from drkit.backup.escrow.bundle import fingerprint_items
from drkit.backup.escrow.collect_keys import collect_key_material
from drkit.backup.escrow.paper_copy import render_readme
from drkit.common import state
from drkit.common.clock import format_timestamp
from drkit.common.config import loader
from drkit.common.errors import ConfigurationError
from drkit.points import archive_names

if TYPE_CHECKING:
    from collections.abc import Mapping
    from datetime import datetime

    from drkit.backup.escrow.bundle import EscrowItem, KeyMaterial, MissingItem
    from drkit.common.config.model import Config


MAX_PRINTED_LINES = 240
"""About four pages. A larger bundle is printed with its essential items only."""

_NOT_NEEDED_TO_RESTORE = (".prune_key", ".prune_token", ".borg-key")
"""Credentials for pruning belong on another machine, and a Borg key is missing only without a repository."""
_HINT = "export a bundle and store it away from this machine: drkit keys export"


@dataclass(frozen=True)
class EscrowExport:
    """The result of an export. ``sha256`` is that of the bundle file, or else of the printed bundle."""

    bundle: Path | None
    printable: Path | None
    sha256: str
    recipients: tuple[str, ...]
    items: tuple[EscrowItem, ...]
    missing: tuple[MissingItem, ...]

    def as_json(self) -> dict[str, Any]:
        return {
            "bundle": None if self.bundle is None else str(self.bundle),
            "printable": None if self.printable is None else str(self.printable),
            "sha256": self.sha256,
            "recipients": list(self.recipients),
            "items": [{"name": item.name, "file": item.file, "description": item.description} for item in self.items],
            "missing": [asdict(item) for item in self.missing],
        }


@dataclass(frozen=True)
class _EncryptedBundle:
    material: KeyMaterial
    armored: str

    @property
    def sha256(self) -> str:
        return hashlib.sha256(self.armored.encode()).hexdigest()


def export_escrow(config_file: Path, bundle_file: Path | None, printable: Path | None, now: datetime) -> EscrowExport:
    """Atomically write an escrow bundle, a printable page or both, and record their fingerprints.

    Raises:
        ConfigurationError: there is no recipient, a passphrase is missing, or a file cannot be written.
        DrkitError: a vault cannot be reached or opened.
    """
    text = loader.read_config_text(config_file)
    config = loader.load_config(config_file)
    _require_parent_directory(bundle_file, "--to")
    _require_parent_directory(printable, "--printable")
    bundle.encrypt(b"", config.escrow.recipients)  # validate the recipients before contacting the vaults
    material, created = collect_key_material(config, text), format_timestamp(now)
    encrypted = _encrypt_bundle(config, material, created, bundle_file)
    if bundle_file is not None:
        _write(bundle_file, encrypted.armored, "--to")
    if printable is not None:
        printed = encrypted
        if len(paper_copy.encode_paper_lines(encrypted.armored)) > MAX_PRINTED_LINES:
            printed = _encrypt_bundle(config, material.essentials(), created)
        page = paper_copy.render_paper_copy(printed.material, config.escrow.recipients, created, printed.armored)
        _write(printable, page, "--printable")
        encrypted = printed if bundle_file is None else encrypted
    written = bundle_file or printable
    items = fingerprint_items(config.cluster.name, encrypted.material.items)
    needed = tuple(item.name for item in material.missing if not item.name.endswith(_NOT_NEEDED_TO_RESTORE))
    record = ExportRecord(created, str(written and written.absolute()), encrypted.sha256, items, needed)
    write_export_record(config.cluster.name, record)
    recipients, missing = tuple(config.escrow.recipients), encrypted.material.missing
    return EscrowExport(bundle_file, printable, encrypted.sha256, recipients, encrypted.material.items, missing)


def _encrypt_bundle(config: Config, material: KeyMaterial, created: str, file: Path | None = None) -> _EncryptedBundle:
    manifest = bundle.build_manifest(material, created, __version__, config.escrow.recipients)
    text = render_readme(material, created, file.name if file else "LINES.txt")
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


@dataclass(frozen=True)
class ExportRecord:
    """The last export: its time (UTC), file, SHA-256 and item fingerprints by name."""

    created: str
    file: str
    sha256: str
    items: dict[str, str]
    missing: tuple[str, ...] = ()
    """The secrets that a restore may need and that could not be included."""


def _record_path(cluster: str) -> Path:
    return state.state_dir() / "escrow" / f"{archive_names.slug(cluster)}.json"


def write_export_record(cluster: str, record: ExportRecord) -> None:
    """Replace this machine's record of the last export."""
    state.write_durably(_record_path(cluster), json.dumps(asdict(record), indent=2))


def read_export_record(cluster: str) -> ExportRecord | None:
    """Return the record of the last export, or None if it is missing or unreadable."""
    try:
        return TypeAdapter(ExportRecord).validate_json(_record_path(cluster).read_bytes())
    except (OSError, ValueError):
        return None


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


@dataclass(frozen=True)
class EscrowComparison:
    """The last export and its differences from the current keys."""

    last: ExportRecord | None
    differences: tuple[str, ...]

    @property
    def ok(self) -> bool:
        """Whether an up-to-date escrow exists."""
        return self.last is not None and not self.differences and not self.last.missing

    @property
    def message(self) -> str:
        if self.last is None:
            return "no escrow: if this machine is lost, so are the keys to the backups"
        if self.differences:
            return f"the escrow of {self.last.created} is older than the keys: {'; '.join(self.differences)}"
        if self.last.missing:
            return f"the escrow of {self.last.created} is missing {', '.join(self.last.missing)}"
        return f"exported {self.last.created}, and nothing has changed since"

    @property
    def hint(self) -> str:
        return "" if self.ok else _HINT


def compare_escrow(config: Config, config_text: str) -> EscrowComparison:
    """Compare the current keys with the last export from this machine.

    Raises:
        DrkitError: see ``collect_key_material``.
    """
    last = read_export_record(config.cluster.name)
    if last is None:
        return EscrowComparison(None, ())
    return EscrowComparison(last, tuple(describe_escrow_changes(last, collect_key_material(config, config_text))))
