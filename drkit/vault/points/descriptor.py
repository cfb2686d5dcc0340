"""The descriptor of a recovery point, its full text and its summary, both signed.

The full text is JSON: ``{"descriptor": {…}, "key": "ed25519:…", "signature": "…"}``, signed over the canonical form
of ``descriptor``. The summary is stored in the comment of the archive that holds the full text, so that a listing
opens nothing: ``drkit1.<zlib+base64 of canonical JSON>.<signature>``. It carries the SHA-256 of the full text.
"""

from __future__ import annotations

import base64
import hashlib
import json
import re
import zlib
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple, TypeVar

from drkit.common.errors import BackupFailed, VerificationFailed
from drkit.common.values import Timestamp, Value, to_document
from drkit.config.sections import CLUSTER, DATABASES
from drkit.vault.points.signing import Signer, Verifier, decode_record, encode_record

FORMAT = 2
DESCRIPTOR_FILE = "descriptor.json"
"""The file name inside the descriptor's archive."""
MAX_DESCRIPTOR_BYTES = 64 * 1024 * 1024
"""A bound for untrusted input. A descriptor with 100,000 tables takes 10 MB."""
_SUMMARY_MARKER = "drkit1"
_MALFORMED = "the summary of a recovery point is malformed"
_MAX_SUMMARY_BYTES = 4 * 1024 * 1024
_MAX_COMMENT_BYTES = 120 * 1024
"""Borg accepts a comment only as an argument, which Linux limits to 128 KiB (MAX_ARG_STRLEN)."""
_OPTIONAL_SUMMARY_FIELDS = frozenset({"sha256", "file", "started", "ended", "error", "description"})
"""Omitted from a summary that would be too large. The full text always has them."""

OK = "ok"
PARTIAL = "partial"
"""Stored, but without the items that ``error`` names. See ``Point.restorable_sources``."""
FAILED = "failed"

CHECKSUMS = "checksums"
RESTORED = "restored"
"""The verification levels: read and checksummed, or also restored and compared."""
READ = "read"
"""A routine read of one vault's archives. It does not make a point verified, so retention ignores it."""


class DescriptorTooLarge(BackupFailed):
    """A reader would refuse the descriptor or, with ``in_summary``, its summary."""

    def __init__(self, sources: int, *, in_summary: bool) -> None:
        super().__init__(
            f"{sources} sources are too many for one recovery point",
            "back the databases up under several cluster names, each with a drkit.yaml of its own",
        )
        self.in_summary = in_summary


class FileLocation(NamedTuple):
    """Where a source or a descriptor is stored. ``path`` is empty if the archive holds nothing else."""

    vault: str
    archive: str
    path: str = ""


class SourceTraits(Value):
    """How retention and selection treat a kind of source. Each entry records them, so a vault needs to know no kind."""

    group: str = CLUSTER
    """``cluster`` or ``databases``: the sources of a group share a schedule, and retention counts them together."""
    snapshot_at_start: bool = False
    """Whether the data is from the time when reading started, not from when it ended."""
    usable_if_partial: bool = False
    """Whether a restore uses a partial backup, and completes it from older ones."""
    removable: bool = False
    """Whether a source can cease to exist."""
    comes_and_goes: bool = False
    """Whether that is routine, as for nodes, and needs no warning."""
    listed_with: tuple[str, ...] = ()
    """Other kinds whose presence in a point shows that the backup has looked for this kind too."""
    listed_through: tuple[str, ...] = ()
    """Other kinds whose failure means that the backup could not look for this kind."""


class LinkedArchive(Value):
    """An archive in a linked repository (``Vault.linked``). Several points may refer to the same one."""

    repository: str
    archive: str
    archive_id: str

    def record(self) -> bytes:
        """Return the file that stands for the archive in the vault, so that Borg alone can find it."""
        return f"repository={self.repository}\narchive={self.archive}\nid={self.archive_id}\n".encode()


class SourceEntry(Value):
    """One source of a point in one vault. Each vault's copy has its own entry and fingerprint.

    ``size`` is the number of bytes read, and ``added`` the number that were new to the vault.
    A small source is the file ``path`` in a shared archive, and ``added`` is its share by size of that archive's.
    """

    name: str
    kind: str
    vault: str
    status: str
    archive: str = ""
    archive_id: str = ""
    file: str = ""
    size: int = 0
    sha256: str = ""
    added: int = 0
    started: Timestamp | None = None
    ended: Timestamp | None = None
    error: str = ""
    details: dict[str, Any] = {}
    """The document of the kind's ``Details``. A summary omits it."""
    path: str = ""
    traits: SourceTraits = SourceTraits()
    linked: LinkedArchive | None = None
    """Where the content is, if the vault has only its record."""

    @property
    def file_size(self) -> int:
        """The size of the file in the vault."""
        return len(self.linked.record()) if self.linked else self.size

    @property
    def location(self) -> FileLocation:
        return FileLocation(self.vault, self.archive, self.path)

    @property
    def ok(self) -> bool:
        """Whether the source was stored completely."""
        return self.status == OK

    @property
    def stored(self) -> bool:
        """Whether the source has an archive, complete or partial."""
        return self.status in {OK, PARTIAL}


class Shrinkage(Value):
    """A source lost most of its content since the point ``last_good`` in one vault."""

    source: str
    vault: str
    last_good: str
    description: str = ""


@dataclass(frozen=True, order=True)
class UncoveredVolume:
    """A volume that is not backed up. A rebuild recreates it empty."""

    namespace: str
    claim: str
    size: str
    """A Kubernetes quantity, such as ``10Gi``."""
    storage_class: str
    used_by: tuple[str, ...]
    """The workloads that mount the volume, such as ``StatefulSet/name``."""

    def __str__(self) -> str:
        facts = ", ".join(filter(None, (self.size, self.storage_class, *self.used_by)))
        return f"{self.namespace}/{self.claim} ({facts})"


class PointContents(Value):
    """What a backup has stored and noticed."""

    id: str
    cluster: str
    created: Timestamp
    finished: Timestamp
    sources: tuple[SourceEntry, ...]
    versions: dict[str, Any]
    warnings: tuple[str, ...] = ()
    volumes: tuple[UncoveredVolume, ...] = ()
    shrinkage: tuple[Shrinkage, ...] = ()
    follows: tuple[str, ...] = ()
    """The ids of earlier points that have a later date than this one, because one of the clocks was wrong."""
    before_undo: bool = False
    """The point has what an undo was about to overwrite. It is no backup, and is restored only by its id."""
    restored_by: str = ""
    """The setting ``cluster.restored_by``. A later cluster has a greater one."""
    format: int = FORMAT

    def label(self, source: SourceEntry) -> str:
        """Return a source's name for messages, including the vault if there are several copies."""
        several = sum(other.name == source.name for other in self.sources) > 1
        return f"{source.name} in vault {source.vault}" if several else source.name


class Descriptor(PointContents):
    """The full description of a recovery point, as it is signed."""

    earlier: dict[str, dict[str, tuple[str, str]]] = {}
    """The sealing machine's records of earlier points, by vault; see ``drkit.vault.points.missing_archives``."""

    @property
    def complete(self) -> bool:
        """Whether every source was stored completely in at least one vault."""
        return {source.name for source in self.sources} == {source.name for source in self.sources if source.ok}

    @property
    def incomplete_in(self) -> tuple[str, ...]:
        """The vaults with a failed or partial source."""
        return tuple(sorted({source.vault for source in self.sources if not source.ok}))

    def summarize(self, sha256: str = "") -> Summary:
        """Return the summary for a full text with this checksum."""
        return Summary(
            id=self.id,
            cluster=self.cluster,
            created=self.created,
            complete=self.complete,
            sources=tuple(source.replace(details={}) for source in self.sources),
            sha256=sha256,
            shrinkage=self.shrinkage,
            follows=self.follows,
            before_undo=self.before_undo,
            restored_by=self.restored_by,
        )


class Summary(Value):
    """The subset of a descriptor that is available from a vault listing."""

    id: str
    cluster: str
    created: Timestamp
    complete: bool
    sources: tuple[SourceEntry, ...]
    sha256: str
    shrinkage: tuple[Shrinkage, ...] = ()
    follows: tuple[str, ...] = ()
    before_undo: bool = False
    restored_by: str = ""
    delegated: bool = False
    """Whether it is signed with a delegated key, which has no authority over backups of the cluster."""

    @property
    def complete_sources(self) -> tuple[SourceEntry, ...]:
        """The completely stored sources, one entry per vault."""
        return tuple(source for source in self.sources if source.ok)

    @property
    def stored_sources(self) -> tuple[SourceEntry, ...]:
        """The sources that have an archive, complete or partial."""
        return tuple(source for source in self.sources if source.stored)


_Signed = TypeVar("_Signed", Descriptor, Summary)


def canonical_json(value: Any) -> bytes:
    """Serialize a value deterministically for signing."""
    return json.dumps(value, sort_keys=True, separators=(",", ":"), ensure_ascii=False).encode()


def encode_descriptor(descriptor: Descriptor, signer: Signer) -> bytes:
    """Return the signed full text, or raise ``DescriptorTooLarge``."""
    body = {**to_document(descriptor), "complete": descriptor.complete}
    document = {"descriptor": body, "key": signer.public, "signature": signer.sign(canonical_json(body))}
    text = (json.dumps(document, sort_keys=True, indent=1, ensure_ascii=False) + "\n").encode()
    if len(text) > MAX_DESCRIPTOR_BYTES:
        raise DescriptorTooLarge(len(descriptor.sources), in_summary=False)
    return text


def decode_descriptor(text: bytes, verifier: Verifier, expected_sha256: str) -> Descriptor:
    """Parse a full text, checking its signature and the SHA-256 from its summary.

    Raises:
        VerificationFailed: the text is malformed or was modified.
        WrongKey: the signing key is not trusted.
    """
    if hashlib.sha256(text).hexdigest() != expected_sha256:
        raise VerificationFailed("a descriptor does not match its summary (SHA-256 differs)")
    try:
        document = json.loads(text)
        body = document["descriptor"]
        key = document["key"]
        signature = document["signature"]
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise VerificationFailed("a descriptor is malformed") from error
    verifier.check(canonical_json(body), key, signature, database_kinds=_database_kinds(body))
    return _parse(Descriptor, body)


def _database_kinds(document: Any) -> set[str] | None:
    """Return the kinds of a document's sources, or None if a delegated key may not sign one of them."""
    with suppress(KeyError, TypeError, AttributeError, ValueError):  # its signature is not checked yet
        if all(map(_is_database, document["sources"])):
            return {item["kind"] for item in document["sources"]}
    return None


def _is_database(entry: Any) -> bool:
    """With other traits, a planted source could stay in every restore after the attacker has lost access."""
    traits = SourceTraits.model_validate(entry["traits"])
    return (
        entry["name"].partition("/")[0] == entry["kind"]
        and not entry.get("linked")
        and traits.group == DATABASES
        and traits.removable
        and not (traits.usable_if_partial or traits.listed_with)
    )


def _parse(model: type[_Signed], document: dict[str, Any]) -> _Signed:
    name = model.__name__.lower()
    if document.get("format") != FORMAT:
        raise VerificationFailed(
            f"a {name} has format {document.get('format')!r}; this version reads {FORMAT}",
            "read it with the version that wrote it; if that is an earlier one, give this one a new repository",
        )
    try:
        return model.model_validate(document)
    except ValueError as error:
        raise VerificationFailed(f"a {name} is malformed") from error


class Verification(Value):
    """A record that sources of a point were verified, with the time and the level."""

    at: Timestamp
    level: str
    sources: tuple[int, ...] | None = None
    """Indexes into the summary's sources, or None for all complete ones. Names might not fit a comment."""


def encode_verification(point: str, record: Verification, signer: Signer) -> str:
    """Return the record as a signed comment, so that write access to the vault cannot forge it."""
    return encode_record("verified", {**to_document(record), "point": point}, signer)


def decode_verification(point: str, comment: str, verifier: Verifier) -> Verification:
    """Parse and verify the comment of a verification record.

    Raises:
        VerificationFailed: the record is malformed, belongs to another point or has a bad signature.
        WrongKey: the signing key is not trusted.
    """
    record = decode_record("verified", comment, verifier)
    try:
        if record["point"] != point:
            raise VerificationFailed(f"the verification record does not belong to {point}")
        return Verification.model_validate(record)
    except (KeyError, ValueError) as error:
        raise VerificationFailed("the verification record is malformed") from error


def encode_summary(descriptor: Descriptor, full_text: bytes, signer: Signer) -> str:
    """Return the signed summary as an archive comment.

    Raises:
        DescriptorTooLarge: the point has more sources than fit in a comment (about 2,000).
    """
    summary = descriptor.summarize(hashlib.sha256(full_text).hexdigest())
    for omitted in (frozenset(), _OPTIONAL_SUMMARY_FIELDS):
        in_each = {"__all__": set(omitted)}
        document = summary.model_dump(exclude_defaults=True, exclude={"sources": in_each, "shrinkage": in_each})
        body = canonical_json({**document, "format": FORMAT, "key": signer.public})
        comment = f"{_SUMMARY_MARKER}.{base64.urlsafe_b64encode(zlib.compress(body, 9)).decode()}.{signer.sign(body)}"
        if len(comment) <= _MAX_COMMENT_BYTES and len(body) < _MAX_SUMMARY_BYTES:
            return comment
    raise DescriptorTooLarge(len(descriptor.sources), in_summary=True)


def decode_summary(comment: str, verifier: Verifier) -> Summary:
    """Parse and verify the summary in an archive comment.

    Raises:
        VerificationFailed: the summary is malformed or has a bad signature.
        WrongKey: the signing key is not trusted.
    """
    body, signature = _unpack_summary(comment)
    try:
        document = json.loads(body)
        key = document["key"]
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise VerificationFailed(_MALFORMED) from error
    verifier.check(body, key, signature, database_kinds=_database_kinds(document))
    return _parse(Summary, {**document, "delegated": key not in verifier.keys})


def linked_repositories(comment: str) -> set[str]:
    """Return the repositories that a summary refers to, whichever key has signed it."""
    return set(re.findall(r'"repository":"([0-9a-f]{32})"', _unpack_summary(comment)[0].decode(errors="replace")))


def _unpack_summary(comment: str) -> tuple[bytes, str]:
    """Return the signed bytes and the signature. The size is limited to stop decompression bombs."""
    marker, _, rest = comment.partition(".")
    packed, _, signature = rest.partition(".")
    unpacker = zlib.decompressobj()
    try:
        body = unpacker.decompress(base64.urlsafe_b64decode(packed), _MAX_SUMMARY_BYTES)
    except (ValueError, zlib.error) as error:
        raise VerificationFailed(_MALFORMED) from error
    if marker != _SUMMARY_MARKER or not unpacker.eof:
        raise VerificationFailed(_MALFORMED)
    return body, signature
