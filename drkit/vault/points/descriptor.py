"""The descriptor of a recovery point: the signed list of its sources and their archives.

A backup stores the descriptor last, which *seals* the point.

A descriptor is stored in two forms, each with its own signature:

- The *full text* is the file in the descriptor's archive: ``{"descriptor": {…}, "key": "ed25519:…", "signature": "…"}``
  in JSON. The signature covers the canonical form of ``descriptor``.
- The *summary* is the comment of that archive, so that listing the points reads no file: ``drkit1.BODY.SIGNATURE``.
  The body is canonical JSON, compressed with zlib and encoded in base64. It carries the SHA-256 of the full text.

The field names in this module are part of the stored format, which ``docs/design/formats.md`` describes.
"""

from __future__ import annotations

import base64
import hashlib
import json
import re
import zlib
from functools import lru_cache
from typing import Any, NamedTuple, TypeVar

from drkit.common import formats
from drkit.common.errors import BackupFailed, VerificationFailed
from drkit.common.values import Timestamp, Value, to_document
from drkit.config.sections import CLUSTER
from drkit.earlier_formats.descriptor import upgrade_descriptor
from drkit.vault.points.applications import Application
from drkit.vault.points.signing import Signer, Verifier, decode_record, encode_record

DESCRIPTOR_FILE = "descriptor.json"
"""The file name inside the descriptor's archive."""
MAX_DESCRIPTOR_BYTES = 64 * 1024 * 1024
"""A bound for untrusted input. A descriptor with 100,000 tables takes 10 MB."""

_SUMMARY_MARKER = "drkit1"
_MALFORMED = "the summary of a backup is malformed"
_MAX_SUMMARY_BYTES = 4 * 1024 * 1024
_MAX_COMMENT_BYTES = 120 * 1024
"""Borg's command line takes a comment only as an argument, which Linux limits to 128 KiB (MAX_ARG_STRLEN)."""
_DECODED_SUMMARIES = 128
"""A command meets the same summary in each vault, and again in this machine's records of them."""
_OPTIONAL_SUMMARY_FIELDS = frozenset({"sha256", "file", "started", "ended", "error", "description"})
"""Fields of ``SourceEntry`` and ``Shrinkage`` that a summary omits if it is too large. The full text has them."""

# The values of SourceEntry.status
OK = "ok"
PARTIAL = "partial"
"""Stored, but without the items that ``error`` names. See ``SourceTraits.usable_if_partial``."""
FAILED = "failed"

# The values of Verification.level
CHECKSUMS = "checksums"
"""The archives were read, and matched their checksums."""
RESTORED = "restored"
"""The archives were also restored, and matched their fingerprints."""
READ = "read"
"""A routine read of one vault's archives. It does not make a point verified, so retention ignores it."""
FAILED_TEST = "failed"
"""The archives can be read, but have failed the test of their kind, such as a restore into a scratch server."""


class DescriptorTooLarge(BackupFailed):
    """A reader would refuse the descriptor or, with ``in_summary``, its summary."""

    def __init__(self, sources: int, *, in_summary: bool) -> None:
        super().__init__(
            f"{sources} sources are too many for one backup",
            "back the databases up under several cluster names, each with a drkit.yaml of its own",
        )
        self.in_summary = in_summary


class FileLocation(NamedTuple):
    """Where a source or a descriptor is stored. ``path`` is empty if the archive holds nothing else."""

    vault: str
    archive: str
    path: str = ""


class SourceTraits(Value):
    """How retention and selection treat a kind of source. Each entry records them, so this package knows no kind."""

    group: str = CLUSTER
    """``cluster`` or ``databases``: the sources of a group share a schedule, and retention counts them together."""
    snapshot_at_start: bool = False
    """Whether the data is from the time when reading started, not from when it ended."""
    usable_if_partial: bool = False
    """Whether a restore uses a partial backup, and completes it from older ones."""
    removable: bool = False
    """Whether a source can cease to exist, as a database does when it is dropped."""
    comes_and_goes: bool = False
    """Whether such a removal is routine, as for nodes, and needs no warning."""
    listed_with: tuple[str, ...] = ()
    """Other kinds whose presence in a point shows that the backup has looked for this kind too.

    Volumes name ``topology``: a point with a topology and no volume shows that the last volume was removed.
    """
    listed_through: tuple[str, ...] = ()
    """Other kinds whose failure means that the backup could not look for this kind.

    Volumes name ``manifests``: if the Kubernetes objects could not be read, an absent volume may still exist.
    """


class LinkedArchive(Value):
    """An archive in a linked repository, which a volume has beside the vault. Several points may refer to it."""

    repository: str
    """The name to pass to ``Vault.linked``: 32 hexadecimal digits."""
    archive: str
    archive_id: str

    def record(self) -> bytes:
        """Return the file that the vault has in place of the content. It lets a user find the archive with Borg."""
        return f"repository={self.repository}\narchive={self.archive}\nid={self.archive_id}\n".encode()


class SourceEntry(Value):
    """One source of a point in one vault. A duplicate in another vault has its own entry and fingerprint."""

    name: str
    """The kind, followed by a path if there can be several such sources: ``datastore``, ``database/shop``."""
    kind: str
    vault: str
    status: str
    """``OK``, ``PARTIAL`` or ``FAILED``. A failed source has no archive."""
    archive: str = ""
    archive_id: str = ""
    """Borg's id of the archive. It differs if the archive was replaced by another one of the same name."""
    file: str = ""
    """The name of the source's file, without a directory, such as ``database.dump``."""
    size: int = 0
    """The bytes that were read from the source."""
    sha256: str = ""
    """The checksum (hex) of the file in the vault."""
    added: int = 0
    """The bytes that were new to the vault. Those of a shared archive are divided among its sources by size."""
    started: Timestamp | None = None
    ended: Timestamp | None = None
    error: str = ""
    """Why the source is partial or has failed."""
    details: dict[str, Any] = {}
    """The document of the kind's ``Details``. A summary omits it."""
    path: str = ""
    """The path of a small source's file in a shared archive. Empty if the source has an archive of its own."""
    traits: SourceTraits = SourceTraits()
    linked: LinkedArchive | None = None
    """Where the content is, if the vault has only its record."""

    @property
    def file_size(self) -> int:
        """The bytes of the file in the vault. For a linked source, that file is only the record."""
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
        """Whether the backup has written an archive, complete or partial. It may be missing by now."""
        return self.status in {OK, PARTIAL}


class Shrinkage(Value):
    """A report that a source has lost most of its content since the point with the id ``last_good`` in one vault."""

    source: str
    vault: str
    last_good: str
    description: str = ""


class PointContents(Value):
    """What a backup has stored and noticed."""

    id: str
    cluster: str
    """The configured name, not its slug."""
    created: Timestamp
    """The start of the backup."""
    finished: Timestamp
    sources: tuple[SourceEntry, ...]
    """One entry for each source and vault, failed ones included."""
    versions: dict[str, Any]
    """The program that has made the backup: ``{"drkit": VERSION}``."""
    warnings: tuple[str, ...] = ()
    applications: tuple[Application, ...] = ()
    """The inventory. A backup of only the databases has none."""
    namespaces: tuple[str, ...] = ()
    """Those that the inventory has seen, without drkit's own. Retention notices a deletion by them."""
    stopped: tuple[str, ...] = ()
    """The dumps that are absent because their server is stopped, as names for ``is_among``. Volumes have their data."""
    inventory_error: str = ""
    """Why the inventory may miss data."""
    without_databases: bool = False
    """The backup has looked for databases, and found none. Nothing else shows that the last one was removed."""
    shrinkage: tuple[Shrinkage, ...] = ()
    follows: tuple[str, ...] = ()
    """The ids of earlier points that have a later date than this one, because one of the clocks was wrong."""
    before_undo: bool = False
    """The point has what an undo was about to overwrite. It is no backup, and is restored only by its id."""
    restored_by: str = ""
    """The id of the restore that built the cluster, if one did. The id of a later restore sorts after it."""
    cluster_uid: str = ""
    """The UID of the cluster's namespace ``kube-system``; empty if there is no cluster, or it was never reached."""
    manual: bool = False
    """The user has run ``drkit backup``. Neither a schedule nor another command has made the point."""
    keep_until: Timestamp | None = None
    """When a point that is ``manual`` or ``before_undo`` expires, if that differs from retention's default."""
    note: str = ""
    """The user's own words about the point."""
    configuration: int = 0
    """The number of the sealed configuration that was published before this point; 0 if that is unknown."""
    format: int = formats.POINT.version

    def label(self, source: SourceEntry) -> str:
        """Return a source's name for messages, including the vault if the source is backed up to several."""
        vaults = [entry.vault for entry in self.sources if entry.name == source.name]
        if len(vaults) > 1:
            return f"{source.name} in vault {source.vault}"

        return source.name


class Descriptor(PointContents):
    """The full description of a recovery point, as it is signed."""

    earlier: dict[str, dict[str, tuple[str, str]]] = {}
    """What the sealing machine knew of earlier points: ``{vault: {archive name: (archive id, signed comment)}}``.

    It lets another machine notice that those points were deleted; see ``drkit.vault.points.missing_archives``.
    """

    @property
    def complete(self) -> bool:
        """Whether every source was stored completely in at least one vault."""
        complete_names = {source.name for source in self.sources if source.ok}
        return all(source.name in complete_names for source in self.sources)

    @property
    def incomplete_in(self) -> tuple[str, ...]:
        """The sorted names of the vaults with a failed or partial source."""
        vaults = {source.vault for source in self.sources if not source.ok}
        return tuple(sorted(vaults))

    def summarize(self, sha256: str = "") -> Summary:
        """Return the summary for a full text with this checksum. A summary that is not stored needs none."""
        return Summary(
            id=self.id,
            cluster=self.cluster,
            created=self.created,
            complete=self.complete,
            sources=tuple(source.replace(details={}) for source in self.sources),
            sha256=sha256,
            namespaces=self.namespaces,
            stopped=self.stopped,
            without_databases=self.without_databases,
            shrinkage=self.shrinkage,
            follows=self.follows,
            before_undo=self.before_undo,
            restored_by=self.restored_by,
            cluster_uid=self.cluster_uid,
            manual=self.manual,
            keep_until=self.keep_until,
            note=self.note,
            configuration=self.configuration,
        )


class Summary(Value):
    """The subset of a descriptor that is available from a vault listing. ``PointContents`` explains the fields."""

    id: str
    cluster: str
    created: Timestamp
    complete: bool
    sources: tuple[SourceEntry, ...]
    sha256: str
    """The checksum (hex) of the descriptor's full text."""
    namespaces: tuple[str, ...] = ()
    stopped: tuple[str, ...] = ()
    without_databases: bool = False
    shrinkage: tuple[Shrinkage, ...] = ()
    follows: tuple[str, ...] = ()
    before_undo: bool = False
    restored_by: str = ""
    cluster_uid: str = ""
    manual: bool = False
    keep_until: Timestamp | None = None
    note: str = ""
    configuration: int = 0

    @property
    def complete_sources(self) -> tuple[SourceEntry, ...]:
        """The completely stored sources, one entry per vault."""
        return tuple(source for source in self.sources if source.ok)

    @property
    def stored_sources(self) -> tuple[SourceEntry, ...]:
        """The completely or partially stored sources, one entry per vault."""
        return tuple(source for source in self.sources if source.stored)


class Verification(Value):
    """A record that sources of a point were verified, with the time and the level."""

    at: Timestamp
    level: str
    """``READ``, ``CHECKSUMS``, ``RESTORED`` or ``FAILED_TEST``."""
    sources: tuple[int, ...] | None = None
    """Indexes into the summary's sources, or None for all complete ones. Names could exceed a comment's size limit."""

    def covers(self, index: int, entry: SourceEntry) -> bool:
        """Return whether the record includes an entry, which has this index in the summary's sources."""
        if self.sources is None:
            return entry.ok

        return index in self.sources


# The following types are read before a document is known to be valid. They accept any value where a later check
# has the better error: ``Verifier.check`` rejects a key or a signature of the wrong type, for example.


class _Envelope(Value):
    """The full text of a descriptor."""

    descriptor: Any
    key: Any
    signature: Any


class _UnverifiedSummary(Value):
    """The field of a summary that names its signer."""

    key: Any


class _VerificationSubject(Value):
    """The field that ties a stored ``Verification`` to its recovery point."""

    point: Any


_Signed = TypeVar("_Signed", Descriptor, Summary)


def canonical_json(value: Any) -> bytes:
    """Return the form of a value that is signed: JSON in UTF-8, with sorted keys and without spaces."""
    return json.dumps(value, sort_keys=True, separators=(",", ":"), ensure_ascii=False).encode()


def encode_descriptor(descriptor: Descriptor, signer: Signer) -> bytes:
    """Return the signed full text, or raise ``DescriptorTooLarge``."""
    body = {**to_document(descriptor), "complete": descriptor.complete}
    signature = signer.sign(canonical_json(body))

    envelope = _Envelope(descriptor=body, key=signer.public, signature=signature)
    text = json.dumps(dict(envelope), sort_keys=True, indent=1, ensure_ascii=False).encode() + b"\n"
    if len(text) > MAX_DESCRIPTOR_BYTES:
        raise DescriptorTooLarge(len(descriptor.sources), in_summary=False)

    return text


def decode_descriptor(text: bytes, verifier: Verifier, expected_sha256: str) -> Descriptor:
    """Parse a full text, checking its signature and the SHA-256 from its summary.

    Raises:
        VerificationFailed: the text is malformed, or was modified.
        NewerFormat: a later drkit has written it.
        WrongKey: the signing key is not trusted.
    """
    if hashlib.sha256(text).hexdigest() != expected_sha256:
        raise VerificationFailed("a descriptor does not match its summary (SHA-256 differs)")

    try:
        envelope = _Envelope.model_validate(json.loads(text))
    except (ValueError, RecursionError) as error:
        raise VerificationFailed("a descriptor is malformed") from error

    # The signature covers the raw document, including any field that this version's model would drop.
    body = envelope.descriptor
    verifier.check(canonical_json(body), envelope.key, envelope.signature)
    return _parse(Descriptor, body)


def encode_summary(descriptor: Descriptor, full_text: bytes, signer: Signer) -> str:
    """Return the signed summary as an archive comment, without its optional fields if it is too large with them.

    Raises:
        DescriptorTooLarge: the point has more sources than fit in a comment (about 2,000).
    """
    summary = descriptor.summarize(hashlib.sha256(full_text).hexdigest())

    comment = _pack_summary(summary, signer, omitted_fields=frozenset())
    if comment is None:
        comment = _pack_summary(summary, signer, omitted_fields=_OPTIONAL_SUMMARY_FIELDS)
    if comment is None:
        raise DescriptorTooLarge(len(descriptor.sources), in_summary=True)

    return comment


@lru_cache(maxsize=_DECODED_SUMMARIES)
def decode_summary(comment: str, verifier: Verifier) -> Summary:
    """Parse and verify the summary in an archive comment.

    Raises:
        VerificationFailed: the summary is malformed, or has a bad signature.
        NewerFormat: a later drkit has written it.
        WrongKey: the signing key is not trusted.
    """
    body, signature = _unpack_summary(comment)
    try:
        document = json.loads(body)
        key = _UnverifiedSummary.model_validate(document).key
    except (ValueError, RecursionError) as error:
        raise VerificationFailed(_MALFORMED) from error

    verifier.check(body, key, signature)
    return _parse(Summary, document)


def linked_repositories(comment: str, vault: str, archive_ids: set[str]) -> set[str]:
    """Return the names of the repositories beside one vault that a summary refers to, whichever key has signed it.

    The summary is not verified, so only well-formed names count.

    Args:
        archive_ids: those in the vault. They identify it where another configuration gives it another name.

    Raises:
        VerificationFailed: the comment is not a summary.
    """
    body, _ = _unpack_summary(comment)
    try:
        sources = Summary.model_validate(json.loads(body)).sources
    except (ValueError, RecursionError) as error:
        raise VerificationFailed("the summary of a backup is malformed") from error

    in_vault = (entry for entry in sources if entry.vault == vault or entry.archive_id in archive_ids)
    names = (entry.linked.repository for entry in in_vault if entry.linked)
    return {name for name in names if re.fullmatch(r"[0-9a-f]{32}", name)}


def encode_verification(point: str, record: Verification, signer: Signer) -> str:
    """Return the record of the point with this id as a signed comment. Write access to the vault cannot forge it."""
    return encode_record("verified", {**to_document(record), "point": point}, signer)


def decode_verification(point: str, comment: str, verifier: Verifier) -> Verification:
    """Parse and verify the comment of a verification record.

    Raises:
        VerificationFailed: the record is malformed, belongs to another point or has a bad signature.
        WrongKey: the signing key is not trusted.
    """
    record = decode_record("verified", comment, verifier)

    try:
        if _VerificationSubject.model_validate(record).point != point:
            raise VerificationFailed(f"the verification record does not belong to {point}")
        return Verification.model_validate(record)
    except ValueError as error:
        raise VerificationFailed("the verification record is malformed") from error


def _pack_summary(summary: Summary, signer: Signer, *, omitted_fields: frozenset[str]) -> str | None:
    """Return the signed comment, or None if it is too large."""
    in_each = {"__all__": set(omitted_fields)}  # pydantic's way to exclude fields from every item of a list
    document = summary.model_dump(exclude_defaults=True, exclude={"sources": in_each, "shrinkage": in_each})
    body = canonical_json({**document, "format": formats.POINT.version, "key": signer.public})

    packed = base64.urlsafe_b64encode(zlib.compress(body, zlib.Z_BEST_COMPRESSION)).decode()
    comment = f"{_SUMMARY_MARKER}.{packed}.{signer.sign(body)}"

    fits = len(comment) <= _MAX_COMMENT_BYTES and len(body) < _MAX_SUMMARY_BYTES
    return comment if fits else None


def _unpack_summary(comment: str) -> tuple[bytes, str]:
    """Return the signed bytes and the signature. The size is limited to stop decompression bombs."""
    marker, _, rest = comment.partition(".")
    packed, _, signature = rest.partition(".")

    decompressor = zlib.decompressobj()
    try:
        body = decompressor.decompress(base64.urlsafe_b64decode(packed), max_length=_MAX_SUMMARY_BYTES)
    except (ValueError, zlib.error) as error:
        raise VerificationFailed(_MALFORMED) from error

    if marker != _SUMMARY_MARKER or not decompressor.eof:
        raise VerificationFailed(_MALFORMED)

    return body, signature


def _parse(model: type[_Signed], document: dict[str, Any]) -> _Signed:
    name = model.__name__.lower()

    try:
        formats.POINT.require_known(document.get("format"), f"a {name}")
        return model.model_validate(upgrade_descriptor(document))
    except ValueError as error:
        raise VerificationFailed(f"a {name} is malformed") from error
