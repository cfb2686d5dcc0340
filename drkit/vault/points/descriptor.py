"""The descriptor of a recovery point, its full text and its summary, both signed.

The full text is JSON: ``{"descriptor": {…}, "key": "ed25519:…", "signature": "…"}``, signed over the canonical form
of ``descriptor``. The summary is stored in the comment of the archive that holds the full text, so that a listing
opens nothing: ``drkit1.<zlib+base64 of canonical JSON>.<signature>``. It carries the SHA-256 of the full text.
"""

from __future__ import annotations

import base64
import hashlib
import json
import zlib
from dataclasses import KW_ONLY, asdict, dataclass, field, replace
from typing import Any, NamedTuple

from drkit.common.config.sections import CLUSTER
from drkit.common.disclosure.descriptor_details import public_details
from drkit.common.errors import BackupFailed, VerificationFailed
from drkit.common.values import Value
from drkit.vault.points.signing import Signer, Verifier, decode_record, encode_record

FORMAT = 1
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

_RENAMED_DETAILS = {"proof": "fingerprint", "lacking": "unreadable"}
"""Keys of ``SourceEntry.details`` in older descriptors, with their current names."""


class FileLocation(NamedTuple):
    """Where a source or a descriptor is stored. ``path`` is empty if the archive holds nothing else."""

    vault: str
    archive: str
    path: str = ""


class SourceTraits(Value):
    """How retention and selection treat a kind of source. Each entry records them, so a vault needs to know no kind."""

    group: str = CLUSTER
    """``cluster`` or ``databases``: the sources of a group share a schedule, and retention counts them together."""
    selectors: tuple[str, ...] = ()
    """The words besides the kind's name by which ``--only`` selects all sources of the kind."""
    snapshot_at_start: bool = False
    """Whether the data is from the time when reading started, not from when it ended."""
    usable_if_partial: bool = False
    """Whether a restore uses a partial backup, and completes it from older ones."""
    removable: bool = False
    """Whether a source can cease to exist."""
    listed_with: tuple[str, ...] = ()
    """Other kinds whose presence in a point shows that the backup has looked for this kind too."""
    listed_through: tuple[str, ...] = ()
    """Other kinds whose failure means that the backup could not look for this kind."""


@dataclass(frozen=True)
class SourceEntry:
    """One source of a point in one vault. Each vault's copy has its own entry and fingerprint.

    ``size`` is the number of bytes read, and ``added`` the number that were new to the vault. Times are RFC 3339 in
    UTC. A small source is the file ``path`` in a shared archive, and ``added`` is its share by size of that archive's.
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
    started: str = ""
    ended: str = ""
    error: str = ""
    details: dict[str, Any] = field(default_factory=dict)
    path: str = ""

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


@dataclass(frozen=True, kw_only=True)
class Shrinkage:
    """A source lost most of its content since the point ``last_good`` in one vault; see ``retention.py``."""

    source: str
    vault: str
    last_good: str
    description: str = ""


@dataclass(frozen=True)
class Descriptor:
    """The full description of a recovery point."""

    id: str
    cluster: str
    created: str
    finished: str
    sources: tuple[SourceEntry, ...]
    versions: dict[str, Any]
    warnings: tuple[str, ...] = ()
    volumes: tuple[dict[str, Any], ...] = ()
    """Volumes whose data is in no source: ``namespace``, ``claim``, ``size``, ``storage_class``, ``used_by``."""
    earlier: dict[str, dict[str, list[str]]] = field(default_factory=dict)
    """The sealing machine's records of earlier points, by vault; see ``drkit.vault.points.missing_archives``."""
    shrinkage: tuple[Shrinkage, ...] = ()
    follows: tuple[str, ...] = ()
    """The ids of earlier points that have a later date than this one, because one of the clocks was wrong."""
    format: int = FORMAT

    @property
    def complete(self) -> bool:
        """Whether every source was stored completely in at least one vault."""
        return {source.name for source in self.sources} == {source.name for source in self.sources if source.ok}

    @property
    def incomplete_in(self) -> tuple[str, ...]:
        """The vaults with a failed or partial source."""
        return tuple(sorted({source.vault for source in self.sources if not source.ok}))

    def label(self, source: SourceEntry) -> str:
        """Return a source's name for messages, including the vault if there are several copies."""
        several = sum(other.name == source.name for other in self.sources) > 1
        return f"{source.name} in vault {source.vault}" if several else source.name

    def as_json(self) -> dict[str, Any]:
        """Return the document that may be shown. ``earlier`` is left out because only prune needs it."""
        sources = [{**vars(source), "details": public_details(source.details)} for source in self.sources]
        document = {name: value for name, value in asdict(replace(self, sources=())).items() if name != "earlier"}
        return {**document, "sources": sources, "complete": self.complete}


@dataclass(frozen=True)
class Summary:
    """The subset of a descriptor that is available from a vault listing."""

    id: str
    cluster: str
    created: str
    _: KW_ONLY
    complete: bool
    sources: tuple[SourceEntry, ...]
    sha256: str
    shrinkage: tuple[Shrinkage, ...] = ()
    follows: tuple[str, ...] = ()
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


def canonical_json(value: Any) -> bytes:
    """Serialize a value deterministically for signing."""
    return json.dumps(value, sort_keys=True, separators=(",", ":"), ensure_ascii=False).encode()


def encode_descriptor(descriptor: Descriptor, signer: Signer) -> bytes:
    """Return the signed full text."""
    body = {**asdict(descriptor), "complete": descriptor.complete}
    document = {"descriptor": body, "key": signer.public, "signature": signer.sign(canonical_json(body))}
    return (json.dumps(document, sort_keys=True, indent=1, ensure_ascii=False) + "\n").encode()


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
        body, key, signature = document["descriptor"], document["key"], document["signature"]
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise VerificationFailed("a descriptor is malformed") from error
    verifier.check(canonical_json(body), key, signature, databases_only=_has_only_databases(body))
    return _parse_descriptor(body)


def _has_only_databases(document: Any) -> bool:
    try:
        return all(
            source["kind"] in {"database", "globals"} and source["name"].partition("/")[0] == source["kind"]
            for source in document["sources"]
        )
    except (KeyError, TypeError, AttributeError):  # its signature is not checked yet
        return False


def _parse_descriptor(body: dict[str, Any]) -> Descriptor:
    if body.get("format") != FORMAT:
        raise VerificationFailed(f"a descriptor has format {body.get('format')!r}; this version reads {FORMAT}")
    sources = tuple(_parse_source(entry) for entry in body["sources"])
    fields = {name: body[name] for name in ("id", "cluster", "created", "finished", "versions")}
    volumes = tuple(body.get("volumes", ()))  # absent from older descriptors, like "earlier"
    warnings, earlier = tuple(body["warnings"]), body.get("earlier", {})
    return Descriptor(
        **fields, sources=sources, warnings=warnings, volumes=volumes, earlier=earlier, **_parse_review_fields(body)
    )


def _parse_source(entry: dict[str, Any]) -> SourceEntry:
    details = {_RENAMED_DETAILS.get(key, key): value for key, value in dict(entry.get("details", {})).items()}
    return SourceEntry(**{**entry, "details": details})


def _parse_review_fields(body: dict[str, Any]) -> dict[str, Any]:
    return {
        "shrinkage": tuple(Shrinkage(**loss) for loss in body.get("shrinkage", ())),
        "follows": tuple(body.get("follows", ())),
    }


@dataclass(frozen=True)
class Verification:
    """A record that sources of a point were verified, with the time (RFC 3339, UTC) and the level."""

    at: str
    level: str
    sources: tuple[int, ...] | None = None
    """Indexes into the summary's sources, or None for all complete ones. Names might not fit a comment."""


def encode_verification(point: str, record: Verification, signer: Signer) -> str:
    """Return the record as a signed comment, so that write access to the vault cannot forge it."""
    return encode_record("verified", {**asdict(record), "point": point}, signer)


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
        indexes = record.get("sources")
        return Verification(record["at"], record["level"], None if indexes is None else tuple(indexes))
    except (KeyError, TypeError) as error:
        raise VerificationFailed("the verification record is malformed") from error


def encode_summary(descriptor: Descriptor, full_text: bytes, signer: Signer) -> str:
    """Return the signed summary as an archive comment.

    Raises:
        BackupFailed: the point has more sources than fit in a comment (about 2,000).
    """
    for omitted in (frozenset(), _OPTIONAL_SUMMARY_FIELDS):
        comment = _pack_summary(descriptor, full_text, signer, omitted)
        if len(comment) <= _MAX_COMMENT_BYTES:
            return comment
    raise BackupFailed(
        f"{len(descriptor.sources)} sources are too many for one recovery point",
        "back the databases up under several cluster names, each with a drkit.yaml of its own",
    )


def _pack_summary(descriptor: Descriptor, full_text: bytes, signer: Signer, omitted: frozenset[str]) -> str:
    body = canonical_json(
        {
            "format": FORMAT,
            "id": descriptor.id,
            "cluster": descriptor.cluster,
            "created": descriptor.created,
            "complete": descriptor.complete,
            "key": signer.public,
            "sha256": hashlib.sha256(full_text).hexdigest(),
            "follows": descriptor.follows,
            "shrinkage": [
                {name: value for name, value in asdict(loss).items() if name not in omitted}
                for loss in descriptor.shrinkage
            ],
            "sources": [
                {
                    name: value
                    for name, value in asdict(source).items()
                    if name not in {"details", *omitted} and value not in ("", 0)
                }
                for source in descriptor.sources
            ],
        }
    )
    packed = base64.urlsafe_b64encode(zlib.compress(body, 9)).decode()
    return f"{_SUMMARY_MARKER}.{packed}.{signer.sign(body)}"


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
    verifier.check(body, key, signature, databases_only=_has_only_databases(document))
    if document.get("format") != FORMAT:
        raise VerificationFailed(f"a summary has format {document.get('format')!r}; this version reads {FORMAT}")
    return Summary(
        id=document["id"],
        cluster=document["cluster"],
        created=document["created"],
        complete=document["complete"],
        sources=tuple(SourceEntry(**entry) for entry in document["sources"]),
        sha256=document["sha256"],
        delegated=key not in verifier.keys,
        **_parse_review_fields(document),
    )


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
