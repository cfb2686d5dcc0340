"""Load the runbooks that ship with drkit, and replace their example names with the user's own."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import date
from pathlib import Path
from typing import Final

from pydantic import Field

import drkit
from drkit.audit.rules import RULES
from drkit.common.clock import format_timestamp
from drkit.common.config_location import find_config
from drkit.common.errors import DrkitError, UsageError
from drkit.common.pages import PageFrame, render_page
from drkit.common.values import Value
from drkit.config.loader import load_config
from drkit.config.model import Config
from drkit.config.patch_section import ObjectPatch
from drkit.config.sections import LIVE_TARGET, CnpgDatabase, Server, Target
from drkit.sources.postgres.kind import parse_cnpg_source
from drkit.vault.borg import open_vaults
from drkit.vault.points.catalog import Catalog, read_catalog
from drkit.vault.points.model import Point, regular_points
from drkit.vault.points.signing import load_verifier

DIRECTORY: Final = "runbooks"
_INDEX: Final = "README.md"
_LINK: Final = re.compile(r"\[([^\]]+)\]\(([^)#\s]*)(?:#[^)]*)?\)")
_EXIT_ANNOTATION: Final = re.compile(r"^(```\w+) exit=\d+$", re.MULTILINE)


_NAME_END: Final = r"(?![\w-])"
_SYSTEM_NAMESPACES: Final = frozenset({"kube-system", "cnpg-system", "cert-manager"})
_SSH = "ssh"
_SHELL_SAFE_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._:@-]*\Z")
"""Names end up in commands that users paste into a shell."""
_SQL_SAFE_NAME: Final = re.compile(r"[a-z_][a-z0-9_]*\Z")
"""Database names also appear unquoted in SQL statements."""


class RunbookPage(Value):
    """A runbook page.

    Attributes:
        situation: the page's name, such as ``every-server-lost`` or ``audit/timing``.
        text: the Markdown below the title. Links to other pages are replaced by the command that prints them.
    """

    situation: str
    title: str
    text: str = Field(exclude=True)

    @property
    def path(self) -> str:
        """The path in the repository, by which audit rules refer to the page."""
        return f"{DIRECTORY}/{self.situation}.md"


class RunbookList(Value):
    """The result of ``drkit runbook`` without a situation."""

    situations: tuple[RunbookPage, ...]


def list_runbooks() -> RunbookList:
    """Return the runbooks that ship with drkit."""
    return RunbookList(situations=load_pages(runbook_directory()))


def read_runbook(situation: str, config_file: Path | None) -> FilledPage:
    """Return a runbook with the user's names. If drkit.yaml or a vault is unavailable, the page has a note on that.

    Raises:
        UsageError: no page matches.
    """
    page = find_page(load_pages(runbook_directory()), situation)
    config = None
    try:
        config = load_config(find_config(config_file))
        catalog = read_catalog(config.cluster.name, open_vaults(config), load_verifier(config))
    except DrkitError as error:
        summary = "The newest recovery point is not known" if config else "The configuration could not be loaded"
        return fill_page(page, collect_user_names(config, ()), [f"{summary}: {error.message.splitlines()[0]}"])
    return fill_page(page, collect_user_names(config, regular_points(catalog.points)), list(_describe_catalog(catalog)))


def _describe_catalog(catalog: Catalog) -> Iterator[str]:
    for problem in catalog.problems:
        yield f"Not all of the vaults could be read: {problem.message.splitlines()[0]}"
    if not catalog.points:
        yield "There is no recovery point."
        return
    point = catalog.find("latest")
    suffix = "" if point.complete else ", which is incomplete"
    yield f"The newest recovery point is {point.id}, started at {format_timestamp(point.created)}{suffix}."


def runbook_directory() -> Path:
    """Return the runbook directory: inside the installed package, or next to it in a checkout."""
    package = Path(drkit.__file__).parent
    installed = package / DIRECTORY
    return installed if installed.is_dir() else package.parent / DIRECTORY


def load_pages(directory: Path) -> tuple[RunbookPage, ...]:
    """Load all pages, sorted by directory and name, top-level pages first."""
    files = (path for path in directory.rglob("*.md") if path.name != _INDEX)
    return tuple(_load_page(directory, file) for file in sorted(files, key=lambda file: (file.parent, file.name)))


def find_page(available: tuple[RunbookPage, ...], situation: str) -> RunbookPage:
    """Return the page for a situation name or an audit rule id.

    Raises:
        UsageError: no page matches.
    """
    rule_path = next((rule.runbook for rule in RULES if rule.id == situation), "")
    for page in available:
        if page.situation in {situation, f"audit/{situation}"} or page.path == rule_path:
            return page
    raise UsageError(
        f"no runbook found for {situation!r}", "list the runbooks with drkit runbook, or pass the id of an audit rule"
    )


def _load_page(directory: Path, file: Path) -> RunbookPage:
    heading, _, rest = file.read_text(encoding="utf-8").partition("\n")
    parent = file.parent.relative_to(directory)

    def rewrite_link(link: re.Match[str]) -> str:
        label, target = link.groups()
        if not target.endswith(".md"):
            return label
        if target.endswith(_INDEX):
            return f"{label} (drkit runbook)"
        return f"{label} (`drkit runbook {_situation_name(parent / target)}`)"

    situation = _situation_name(parent / file.name)
    # Exit code annotations on code blocks are only for the tests that run them.
    return RunbookPage(
        situation=situation,
        title=heading.removeprefix("# ").strip(),
        text=_LINK.sub(rewrite_link, _EXIT_ANNOTATION.sub(r"\1", rest.strip("\n"))),
    )


def _situation_name(path: Path) -> str:
    return posixpath.normpath(f"/{path}").removeprefix("/").removesuffix(".md")


@dataclass(frozen=True)
class Placeholder:
    """An example name in the runbooks.

    Attributes:
        key: what the name stands for.
        pattern: a regular expression that consumes only the name and uses lookarounds for its context.
    """

    key: str
    name: str
    pattern: str


PLACEHOLDERS: Final = (
    Placeholder("new target", "new-cluster", rf"(?<![\w-])new-cluster{_NAME_END}"),
    Placeholder("spare server", "spare-1", rf"(?<=name: )spare-1{_NAME_END}"),
    Placeholder("spare agent", "spare-2", rf"(?<=name: )spare-2{_NAME_END}"),
    Placeholder("spare server's address", "10.0.0.7", r"(?<=address: )(?:198\.51\.100\.7|10\.0\.0\.7)(?![\d.])"),
    Placeholder("spare agent's address", "10.0.0.8", r"(?<=address: )(?:198\.51\.100\.8|10\.0\.0\.8)(?![\d.])"),
    Placeholder("spare target", "spare", rf"(?<=--to )spare{_NAME_END}|(?<=^  )spare(?=:)|(?<=`)spare(?=`)"),
    Placeholder("live target", "here", rf"(?<=--to )here{_NAME_END}|(?<=^  )here(?=:)|(?<=`)here(?=`)"),
    Placeholder("jump host", "root@192.0.2.20", r"(?<=jump: )root@192\.0\.2\.20"),
    Placeholder("pooler", "main-db-pooler", rf"(?<![\w-])main-db-pooler{_NAME_END}"),
    Placeholder("PostgreSQL cluster", "main-db", rf"(?<![\w-])main-db(?=-rw)|(?<![\w-])main-db{_NAME_END}"),
    Placeholder(
        "PostgreSQL's namespace",
        "postgres",
        rf"(?<=--namespace )postgres{_NAME_END}|(?<=-n )postgres{_NAME_END}|(?<=-rw\.)postgres{_NAME_END}|"
        r"(?<![\w-])postgres(?=/main-db)",
    ),
    Placeholder(
        "database",
        "docfast",
        r"(?<=datname = ')docfast|(?<=database )docfast|(?<=main-db/)docfast",
    ),
    Placeholder(
        "application's namespace",
        "docfast",
        r"(?<=--namespace )docfast|(?<=-n )docfast|(?<=manifests/)docfast|(?<==)docfast(?=-(?:before|copy))|"
        r"(?<=undo )docfast|(?<=volumes/)docfast|(?<=namespace )docfast(?=-(?:before|copy))",
    ),
    Placeholder("application", "docfast", rf"(?<![\w/'-])docfast(?=-api)|(?<![\w/'-])docfast{_NAME_END}"),
    Placeholder("server", "k3s-mgr", rf"(?<![\w-])k3s-mgr{_NAME_END}"),
    Placeholder("agent", "k3s-w1", rf"(?<![\w-])k3s-w1{_NAME_END}"),
    Placeholder("another agent", "k3s-w2", rf"(?<![\w-])k3s-w2{_NAME_END}"),
    Placeholder("load balancer", "k3s-lb", rf"(?<![\w-])k3s-lb{_NAME_END}"),
    Placeholder("recovery point", "$POINT", r"\"\$POINT\""),
    Placeholder("verified recovery point", "$VERIFIED_POINT", r"\"\$VERIFIED_POINT\""),
)
"""Order matters: if two patterns match at the same position, the first wins."""


def collect_user_names(config: Config | None, points: Sequence[Point]) -> dict[str, str]:
    """Return the user's names by placeholder key, as far as they are known.

    Args:
        config: None if drkit.yaml is unreadable.
        points: recovery points, newest first; empty if no vault is reachable.
    """
    names: dict[str, str | None] = {}
    if config is not None:
        names |= _target_names(config) | _machine_names(config) | dict(_names_from_patches(config))
        names |= dict(_database_names(config))
    names["verified recovery point"] = next((point.id for point in points if point.complete and point.verified), None)
    for point in points[:1]:
        names["recovery point"] = point.id
        cluster = "/".join(filter(None, (names.get("PostgreSQL's namespace"), names.get("PostgreSQL cluster"))))
        names = {**dict(_names_from_point(point, cluster)), **{key: value for key, value in names.items() if value}}
    return {key: value for key, value in names.items() if value}


def _target_names(config: Config) -> dict[str, str | None]:
    live_servers = {part for server in config.cluster.servers for part in _name_and_address(server)}
    live = [name for name, target in config.targets.items() if _is_live_cluster(target, live_servers)]
    others = {name: target for name, target in config.targets.items() if name not in live}
    creators = [str(target.provider) for target in others.values() if target.creates_servers]
    new = _pick_target(others, creators, "new-cluster") or _pick_target(others, (_SSH,), "")
    spare = _pick_target({name: target for name, target in others.items() if name != new}, (_SSH,), "spare")
    names: dict[str, str | None] = {
        "new target": new,
        "spare target": spare,
        "live target": next(iter(live), LIVE_TARGET),
    }
    if spare is not None:
        target = config.targets[spare]
        jump = target.ssh.jump or config.cluster.ssh.jump
        names["jump host"] = jump
        for key, hosts in (("spare server", target.servers), ("spare agent", target.agents)):
            name, address = _name_and_address(hosts[0]) if hosts else ("", "")
            names |= {key: name, f"{key}'s address": address}
    return names


def _is_live_cluster(target: Target, live_servers: set[str]) -> bool:
    addresses = {_name_and_address(server)[1] for server in target.servers} - {""}
    return target.provider == _SSH and bool(addresses) and addresses <= live_servers


def _pick_target(targets: Mapping[str, Target], providers: Iterable[str], preferred: str) -> str | None:
    matching = [name for name, target in targets.items() if target.provider in set(providers)]
    return preferred if preferred in matching else next(iter(matching), None)


def _machine_names(config: Config) -> dict[str, str | None]:
    provisioned = [target for target in config.targets.values() if target.provider != _SSH]
    servers = [_name_and_address(server) for server in config.cluster.servers]
    servers = servers or [_name_and_address(server) for target in provisioned for server in target.servers]
    agents = [_name_and_address(agent)[0] for target in provisioned for agent in target.agents]
    balancers = [target.load_balancer for target in config.targets.values()]
    return {
        "server": servers[0][0] if servers else None,
        "agent": agents[0] if agents else None,
        "another agent": agents[min(1, len(agents) - 1)] if agents else None,
        "load balancer": next(filter(None, balancers), None),
    }


def _name_and_address(server: str | Server) -> tuple[str, str]:
    return (server, "") if isinstance(server, str) else (server.name, server.address or "")


def _database_names(config: Config) -> Iterator[tuple[str, str]]:
    databases = [database for database in config.databases if isinstance(database, CnpgDatabase)]
    databases.sort(key=lambda database: database.cnpg != config.drills.database)  # prefer the database that drills use
    for database in databases[:1]:
        namespace, name = database.cluster
        yield "PostgreSQL's namespace", namespace
        yield "PostgreSQL cluster", name
        yield from (("database", name) for name in (database.databases or [])[:1])


def _names_from_patches(config: Config) -> Iterator[tuple[str, str]]:
    """Yield the names of the first patched pooler and the first patched application Deployment."""
    patches = [patch for patch in config.patches if isinstance(patch, ObjectPatch)]
    for patch in [patch for patch in patches if patch.kind == "Pooler"][:1]:
        yield "pooler", patch.metadata.name
    deployments = [
        patch for patch in patches if patch.kind == "Deployment" and patch.metadata.namespace not in _SYSTEM_NAMESPACES
    ]
    for deployment in deployments[:1]:
        yield "application", deployment.metadata.name
        yield "application's namespace", deployment.metadata.namespace or ""


def _names_from_point(point: Point, cluster: str) -> Iterator[tuple[str, str]]:
    """Yield the names of the point's first database in ``cluster`` (``namespace/name``), or in any if empty."""
    for source in point.stored_sources:
        located = parse_cnpg_source(source.name)
        if located and cluster in {"", str(located[0])}:
            (namespace, name), database = located
            yield "PostgreSQL's namespace", namespace
            yield "PostgreSQL cluster", name
            yield "database", database
            return


_ANY_PLACEHOLDER: Final = re.compile("|".join(f"({placeholder.pattern})" for placeholder in PLACEHOLDERS), re.MULTILINE)


class FilledPage(Value):
    """A runbook page with the user's names filled in.

    Attributes:
        text: Markdown.
        names: the substituted names, by placeholder key.
        examples: the example names that remain, by placeholder key.
        notes: warnings to read before using the page.
    """

    situation: str
    title: str
    text: str
    names: Mapping[str, str]
    examples: Mapping[str, str]
    notes: Sequence[str] = ()

    @property
    def preamble(self) -> tuple[str, ...]:
        """The notes, followed by the example names that the user must replace."""
        listed = ", ".join(f"{name} ({key})" for key, name in self.examples.items())
        return (*self.notes, *([f"Replace these example names with your own: {listed}."] if listed else []))


def fill_page(page: RunbookPage, user_names: Mapping[str, str], notes: Sequence[str] = ()) -> FilledPage:
    """Replace the example names on a page.

    Args:
        user_names: names by placeholder key. Names that would need quoting are not substituted.
    """
    names: dict[str, str] = {}
    examples: dict[str, str] = {}

    def substitute(match: re.Match[str]) -> str:
        example = PLACEHOLDERS[(match.lastindex or 1) - 1]
        name = user_names.get(example.key, "")
        if (_SQL_SAFE_NAME if example.key == "database" else _SHELL_SAFE_NAME).match(name):
            names[example.key] = name
            return name
        examples[example.key] = match[0].strip('"')
        return match[0]

    return FilledPage(
        situation=page.situation,
        title=page.title,
        text=_ANY_PLACEHOLDER.sub(substitute, page.text),
        names=names,
        examples=examples,
        notes=notes,
    )


def render_printable_page(page: FilledPage, today: date, frame: PageFrame | None = None) -> str:
    """Render a runbook as an HTML page."""
    return render_page("runbook.html", frame, page=page, today=today)
