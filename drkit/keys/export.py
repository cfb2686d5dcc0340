"""Export of escrow bundles, and the local record that shows whether the last export is current.

Secrets are encrypted before anything is written to disk. The record contains only fingerprints.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from drkit import __version__, state
from drkit.clock import to_text
from drkit.config import load
from drkit.errors import ConfigurationError
from drkit.keys import age, bundle, page, paper, record
from drkit.keys.instructions import readme
from drkit.keys.material import gather
from drkit.keys.record import Record
from drkit.points import names

if TYPE_CHECKING:
    from datetime import datetime

    from drkit.config.model import Config
    from drkit.keys.bundle import Item, Material, Missing

MOST_LINES = 240
"""About four pages. A larger bundle is printed with its essential items only."""


@dataclass(frozen=True)
class Exported:
    """The result of an export. ``sha256`` is that of the bundle file, or else of the printed bundle."""

    bundle: Path | None
    printable: Path | None
    sha256: str
    recipients: tuple[str, ...]
    items: tuple[Item, ...]
    missing: tuple[Missing, ...]

    def as_json(self) -> dict[str, Any]:
        return {
            "bundle": None if self.bundle is None else str(self.bundle),
            "printable": None if self.printable is None else str(self.printable),
            "sha256": self.sha256,
            "recipients": list(self.recipients),
            "items": [{"name": item.name, "file": item.file, "what": item.what} for item in self.items],
            "missing": [{"name": item.name, "why": item.why} for item in self.missing],
        }


@dataclass(frozen=True)
class _Sealed:
    material: Material
    armored: str

    @property
    def sha256(self) -> str:
        return hashlib.sha256(self.armored.encode()).hexdigest()


def export(file: Path, bundle_file: Path | None, printable: Path | None, now: datetime) -> Exported:
    """Atomically write an escrow bundle, a printable page or both, and record their fingerprints.

    Raises:
        ConfigurationError: there is no recipient, a passphrase is missing, or a file cannot be written.
        DrkitError: a vault cannot be reached or opened.
    """
    text = load.read_text(file)
    config = load.load(file)
    _see_place(bundle_file, "--to")
    _see_place(printable, "--printable")
    age.encrypt(b"", config.escrow.recipients)  # validate the recipients before contacting the vaults
    material, created = gather(config, text), to_text(now)
    encrypted = _seal(config, material, created, bundle_file)
    if bundle_file is not None:
        _write(bundle_file, encrypted.armored, "--to")
    if printable is not None:
        printed = (
            encrypted if len(paper.lines(encrypted.armored)) <= MOST_LINES else _seal(config, material.essentials(), created)
        )
        _write(printable, page.html(printed.material, config.escrow.recipients, created, printed.armored), "--printable")
        encrypted = printed if bundle_file is None else encrypted
    written = bundle_file or printable
    items = bundle.fingerprints(config.cluster.name, encrypted.material.items)
    record.remember(config.cluster.name, Record(created, str(written), encrypted.sha256, items))
    recipients, missing = tuple(config.escrow.recipients), encrypted.material.missing
    return Exported(bundle_file, printable, encrypted.sha256, recipients, encrypted.material.items, missing)


def _seal(config: Config, material: Material, made: str, file: Path | None = None) -> _Sealed:
    manifest = bundle.manifest(material, made, __version__, config.escrow.recipients)
    text = readme(material, made, file.name if file else "LINES.txt")
    packed = bundle.pack(material, manifest, text)
    return _Sealed(material, age.encrypt(packed, config.escrow.recipients))


def _see_place(file: Path | None, option: str) -> None:
    """Refuse to create the directory, which may be the mount point of an unplugged USB drive."""
    if file is not None and not file.resolve().parent.is_dir():
        raise ConfigurationError(f"{option} {file}: there is no directory {file.parent}", "is it mounted?")


def _write(file: Path, text: str, option: str) -> None:
    try:
        state.write_durably(file.resolve(), text)
    except OSError as error:
        raise ConfigurationError(f"{option} {file}: cannot be written: {error.strerror}") from error


def default_name(config: Config) -> Path:
    """Return the default bundle path, relative to the working directory."""
    return Path(f"{names.slug(config.cluster.name)}.escrow.age")
