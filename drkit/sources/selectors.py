"""The one rule by which every command selects a part of the backups: a selector is a name, or a prefix of one.

::

    volumes/wiki/pages               a source; a full name selects nothing else
    volumes/wiki                     the sources below it; a slash at the end says that this is meant
    volumes/wiki/pages:uploads       an item in a source, as ``drkit find`` prints it
    wiki/pages, wiki/deployment/web  what is in a namespace needs no kind in front
    wiki, namespace/wiki             everything in a namespace
    database/docfast                 a database may be named by the end of its name

A short form that has two meanings is refused.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass

from drkit.common.errors import UsageError
from drkit.config.model import Config
from drkit.config.sections import DATABASES, CnpgDatabase, source_matches, source_names
from drkit.sources.kinds import KINDS, find_kind
from drkit.vault.points.model import Point

_NAMESPACE_PREFIX = "namespace/"
"""For a namespace that has the name of a kind."""


@dataclass(frozen=True, kw_only=True)
class ResolvedSelector:
    """What a selector means. The names have the forms of ``selection.matches_selector``, or name objects."""

    name: str
    item: str = ""
    """The file or table after the colon."""
    implied: tuple[str, ...] = ()
    """For a namespace, the prefixes of its data."""


def known_sources(points: Iterable[Point]) -> set[str]:
    """Return the names of all sources that have a backup."""
    return {source.name for point in points for source in point.summary.stored_sources}


def resolve_selector(text: str, sources: Collection[str]) -> ResolvedSelector:
    """Return the meaning of a selector. One that matches nothing stays as it is, for the caller to report.

    Raises:
        UsageError: the selector is ambiguous.
    """
    kind, slash, path = text.partition("/")
    if slash and kind == DATABASES:
        kind = kind.removesuffix("s")
    if find_kind(kind).spans_namespaces:
        return ResolvedSelector(name=text.removesuffix("/"))
    if kind in {DATABASES, *KINDS, *(source.partition("/")[0] for source in sources)}:
        name = f"{kind}/{path}" if path else kind
        return (_resolve_in([kind], path, sources) if path else None) or ResolvedSelector(name=name)
    return _resolve_namespaced(text.removeprefix(_NAMESPACE_PREFIX), sources)


def resolve_archived(text: str, sources: Collection[str], config: Config) -> ResolvedSelector:
    """Resolve a selector that may also name a database which has no dump yet, but is in the archived WAL."""
    resolved = resolve_selector(text, sources)
    is_known = any(source_matches(source, resolved.name.removesuffix("/")) for source in sources)
    if is_known or not config.wal_databases or find_kind(resolved.name).traits.group != DATABASES:
        return resolved
    name = text.partition(":")[0]
    possible = set(sources)
    for entry in config.databases:
        names = source_names(entry)
        if isinstance(entry, CnpgDatabase) and entry.databases is None:
            may_have = entry.continuous and "/" in name and not source_matches(names[0], name)
            names = (f"{names[0]}/{name.rpartition('/')[2]}",) if may_have else ()
        possible.update(names)
    archived = resolve_selector(text, possible)
    return archived if archived.name in possible else resolved


def _resolve_namespaced(path: str, sources: Collection[str]) -> ResolvedSelector:
    data = [source for source in sources if find_kind(source).is_namespaced(source)]
    objects = next((name for name in KINDS if name in sources and KINDS[name].spans_namespaces), "")
    namespace, _, rest = path.partition("/")
    if rest and (found := _resolve_in(list(KINDS), path, data)):
        return found
    prefixes = [] if rest else [prefix for kind in KINDS if _below(prefix := f"{kind}/{namespace}/", data)]
    names = [f"{objects}/{path.removesuffix('/')}", *prefixes] if objects else prefixes or [path]
    return ResolvedSelector(name=names[0], implied=tuple(names[1:]))


def _resolve_in(kinds: Sequence[str], path: str, sources: Collection[str]) -> ResolvedSelector | None:
    """Try the longest name first, because both a name and an item may contain colons."""
    for end in reversed([index for index, char in enumerate(f"{path}:") if char == ":"]):
        head = path[:end]
        item = path[end + 1 :]
        meanings = [name for kind in kinds for name in _meanings(kind, head, sources, short=len(kinds) == 1)]
        if item:  # of a volume and a dump with the same name, only one has files
            meanings = [name for name in meanings if find_kind(name).restorer.has_paths(name)] or meanings
        if len(meanings) > 1:
            raise UsageError(f"{head} is ambiguous", f"name one of: {', '.join(meanings)}")
        if meanings and path == f"{head}:":
            raise UsageError(f"{path}: expected a name after the colon")
        if meanings:
            return ResolvedSelector(name=meanings[0], item=item)
    return None


def _meanings(kind: str, path: str, sources: Collection[str], *, short: bool) -> list[str]:
    name = f"{kind}/{path}"
    if name in sources:
        return [name]
    prefix = f"{name.removesuffix('/')}/"
    by_end = []
    if short and find_kind(kind).traits.group == DATABASES:
        by_end = [source for source in _below(f"{kind}/", sources) if source.endswith(f"/{path}")]
    return by_end if _below(prefix, sources) in ([], by_end) else [prefix, *by_end]


def expand_selector(text: str, sources: Collection[str]) -> list[str]:
    """Return the full names for an option that takes entire sources."""
    resolved = resolve_selector(text, sources)
    if resolved.item:
        return [text]
    names = resolved.implied or (resolved.name,)
    return [source for name in names for source in (name.endswith("/") and _below(name, sources)) or [name]]


def _below(prefix: str, sources: Iterable[str]) -> list[str]:
    return sorted(source for source in sources if source.startswith(prefix))
