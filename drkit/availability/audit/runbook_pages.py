"""Load the runbooks that ship with drkit, and replace their example names with the user's own.

A runbook is a Markdown page with the steps for one situation. ``drkit restore runbook`` and the web console show it,
even if drkit.yaml or the vaults cannot be read.

Runbooks are written for an example cluster, with names such as ``k3s-mgr`` and ``main-db``. ``PLACEHOLDERS`` finds
these names, and gives each a key that says what it stands for. ``collect_user_names`` takes the user's name for each
key from drkit.yaml and the recovery points. Where it finds none, the example stays, and the page asks to replace it.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import date
from pathlib import Path
from typing import Final

from pydantic import Field

from drkit.availability.audit.rules import RULES
from drkit.common.bundled_files import bundled_path
from drkit.common.clock import format_timestamp
from drkit.common.config_location import find_config
from drkit.common.errors import DrkitError, UsageError
from drkit.common.pages import PageFrame, render_page
from drkit.common.values import Ref, Value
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
_LINK: Final = re.compile(r"\[(?P<label>[^\]]+)\]\((?P<target>[^)#\s]*)(?:#[^)]*)?\)")
"""A Markdown link: ``[label](target)`` or ``[label](target#anchor)``."""
_RUNBOOK_COMMAND: Final = re.compile(r"`drkit restore runbook (?P<situation>[a-z][\w/-]*)`")
_EXIT_ANNOTATION: Final = re.compile(r"^(?P<fence>```\w+) exit=\d+$", re.MULTILINE)
"""The start of a code block with its expected exit code, which is only for the tests that run the block."""

_NAME_END: Final = r"(?![\w-])"
_SYSTEM_NAMESPACES: Final = frozenset({"kube-system", "cnpg-system", "cert-manager"})
_SSH = "ssh"
_SHELL_SAFE_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._:@-]*\Z")
"""Names end up in commands that users paste into a shell."""
_SQL_SAFE_NAME: Final = re.compile(r"[a-z_][a-z0-9_]*\Z")
"""Database names also appear unquoted in SQL statements."""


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
        r"(?<=--namespace )docfast|(?<=-n )docfast|(?<=manifests/)docfast|(?<==)docfast(?=-(?:before|rehearsal))|"
        r"(?<=undo )docfast|(?<=volumes/)docfast|(?<=namespace )docfast(?=-(?:before|rehearsal))",
    ),
    Placeholder("application", "docfast", rf"(?<![\w/'-])docfast(?=-api)|(?<![\w/'-])docfast{_NAME_END}"),
    Placeholder("server", "k3s-mgr", rf"(?<![\w-])k3s-mgr{_NAME_END}"),
    Placeholder("agent", "k3s-w1", rf"(?<![\w-])k3s-w1{_NAME_END}"),
    Placeholder("another agent", "k3s-w2", rf"(?<![\w-])k3s-w2{_NAME_END}"),
    Placeholder("load balancer", "k3s-lb", rf"(?<![\w-])k3s-lb{_NAME_END}"),
    Placeholder("backup", "$POINT", r"\"\$POINT\""),
    Placeholder("verified backup", "$VERIFIED_POINT", r"\"\$VERIFIED_POINT\""),
)
"""Order matters: if two patterns match at the same position, the first wins."""

_ANY_PLACEHOLDER: Final = re.compile("|".join(f"({placeholder.pattern})" for placeholder in PLACEHOLDERS), re.MULTILINE)
"""Group 1 is the first placeholder, group 2 the second, and so on. So no pattern may have a capturing group."""


class RunbookPage(Value):
    """A runbook page.

    Attributes:
        situation: the page's name, such as ``every-node-lost`` or ``audit/timing``.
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
    """The result of ``drkit restore runbook`` without a situation."""

    situations: tuple[RunbookPage, ...]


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
        if not self.examples:
            return tuple(self.notes)

        listed = ", ".join(f"{name} ({key})" for key, name in self.examples.items())
        return (*self.notes, f"Replace these example names with your own: {listed}.")


def list_runbooks() -> RunbookList:
    """Return the runbooks that ship with drkit, with their example names. This needs no configuration."""
    return RunbookList(situations=load_pages())


def read_runbook(situation: str, config_file: Path | None) -> FilledPage:
    """Return a runbook with the user's names. If drkit.yaml or a vault is unavailable, the page has a note on that.

    Args:
        situation: the name of a page, such as ``every-node-lost``, or the id of an audit rule.
        config_file: None to look for drkit.yaml in the default places.

    Raises:
        UsageError: no page matches.
    """
    page = find_page(load_pages(), situation)

    config = None
    try:
        config = load_config(find_config(config_file))
        catalog = read_catalog(config.cluster.name, open_vaults(config), load_verifier(config))
    except DrkitError as error:
        summary = "The newest backup is not known" if config else "The configuration could not be loaded"
        reason = error.message.splitlines()[0]
        return fill_page(page, collect_user_names(config, points=()), notes=[f"{summary}: {reason}"])

    user_names = collect_user_names(config, regular_points(catalog.points))
    return fill_page(page, user_names, notes=list(_describe_catalog(catalog)))


def render_printable_page(page: FilledPage, today: date, frame: PageFrame | None = None) -> str:
    """Return a runbook as an HTML page that is dated ``today``. Only the console passes a ``frame``."""
    if frame is not None:
        linked = _RUNBOOK_COMMAND.sub(r"[\g<0>](/runbooks/page?situation=\g<situation>)", page.text)
        page = page.replace(text=linked)

    return render_page("runbook.html", frame, page=page, today=today)


def _describe_catalog(catalog: Catalog) -> Iterator[str]:
    for problem in catalog.problems:
        yield f"Not all of the vaults could be read: {problem.message.splitlines()[0]}"

    if not catalog.points:
        yield "There is no backup."
        return

    point = catalog.find("latest")
    suffix = "" if point.complete else ", which is incomplete"
    yield f"The newest backup is {point.id}, started at {format_timestamp(point.created)}{suffix}."


def load_pages() -> tuple[RunbookPage, ...]:
    """Load the pages that ship with drkit, sorted by directory and name, top-level pages first."""
    directory = bundled_path(DIRECTORY)
    files = (path for path in directory.rglob("*.md") if path.name != _INDEX)
    sorted_files = sorted(files, key=lambda file: (file.parent, file.name))
    return tuple(_load_page(directory, file) for file in sorted_files)


def _load_page(directory: Path, file: Path) -> RunbookPage:
    subdirectory = file.parent.relative_to(directory)
    heading, _, body = file.read_text(encoding="utf-8").partition("\n")

    text = _EXIT_ANNOTATION.sub(r"\g<fence>", body.strip("\n"))
    text = _LINK.sub(lambda link: _link_as_text(link, subdirectory), text)

    return RunbookPage(
        situation=_situation_name(subdirectory / file.name),
        title=heading.removeprefix("# ").strip(),
        text=text,
    )


def _link_as_text(link: re.Match[str], subdirectory: Path) -> str:
    """Return the label of a link. If it leads to another page, add the command that prints that page."""
    label = link["label"]
    target = link["target"]

    if not target.endswith(".md"):
        return label
    if target.endswith(_INDEX):
        return f"{label} (drkit restore runbook)"
    return f"{label} (`drkit restore runbook {_situation_name(subdirectory / target)}`)"


def _situation_name(path: Path) -> str:
    """Return the name of a page: ``audit/../every-node-lost.md`` gives ``every-node-lost``."""
    return posixpath.normpath(f"/{path}").removeprefix("/").removesuffix(".md")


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
        f"no runbook found for {situation!r}",
        "list the runbooks with drkit restore runbook, or pass the id of an audit rule",
    )


def fill_page(page: RunbookPage, user_names: Mapping[str, str], notes: Sequence[str] = ()) -> FilledPage:
    """Replace the example names on a page.

    Args:
        user_names: names by placeholder key. Names that would need quoting are not substituted.
    """
    substituted: dict[str, str] = {}
    remaining_examples: dict[str, str] = {}

    def substitute(match: re.Match[str]) -> str:
        group_number = match.lastindex or 1
        key = PLACEHOLDERS[group_number - 1].key

        name = user_names.get(key, "")
        safe_name = _SQL_SAFE_NAME if key == "database" else _SHELL_SAFE_NAME
        if safe_name.match(name):
            substituted[key] = name
            return name

        example = match.group()
        remaining_examples[key] = example.strip('"')
        return example

    text = _ANY_PLACEHOLDER.sub(substitute, page.text)

    return FilledPage(
        situation=page.situation,
        title=page.title,
        text=text,
        names=substituted,
        examples=remaining_examples,
        notes=notes,
    )


def collect_user_names(config: Config | None, points: Sequence[Point]) -> dict[str, str]:
    """Return the user's names by placeholder key, as far as they are known.

    Args:
        config: None if drkit.yaml is unreadable.
        points: recovery points, newest first; empty if no vault is reachable.
    """
    names: dict[str, str] = {}
    if config is not None:
        names |= _target_names(config)
        names |= _machine_names(config)
        names |= _names_from_patches(config)
        names |= _database_names(config)

    verified_points = [point for point in points if point.complete and point.verified]
    if verified_points:
        names["verified backup"] = verified_points[0].id

    if points:
        newest = points[0]
        names["backup"] = newest.id

        # The recovery point only supplies the names that drkit.yaml does not have.
        cluster = Ref(names.get("PostgreSQL's namespace", ""), names.get("PostgreSQL cluster", ""))
        names = _names_from_point(newest, str(cluster)) | _without_empty(names)

    return _without_empty(names)


def _without_empty(names: Mapping[str, str]) -> dict[str, str]:
    return {key: name for key, name in names.items() if name}


def _target_names(config: Config) -> dict[str, str]:
    """Choose the user's targets for the three in the runbooks: the live cluster, a new one, and spare machines.

    A target is an entry of drkit.yaml that says where to restore to. With the provider ``ssh``, its machines exist
    already. A name is empty if no target fits.
    """
    live_names = [name for name, target in config.targets.items() if _is_live_cluster(target, config)]
    others = {name: target for name, target in config.targets.items() if name not in live_names}

    creating_providers = {str(target.provider) for target in others.values() if target.creates_machines}
    new = _pick_target(others, creating_providers, preferred="new-cluster") or _pick_target(others, {_SSH})

    unused = {name: target for name, target in others.items() if name != new}
    spare = _pick_target(unused, {_SSH}, preferred="spare")

    names = {
        "new target": new or "",
        "spare target": spare or "",
        "live target": live_names[0] if live_names else LIVE_TARGET,
    }
    if spare is not None:
        names |= _spare_machine_names(config.targets[spare], config)

    return names


def _is_live_cluster(target: Target, config: Config) -> bool:
    """Return whether a target connects to the k3s servers of the cluster that drkit protects."""
    live_hosts = {_name_of(server) for server in config.cluster.servers}
    live_hosts |= {_address_of(server) for server in config.cluster.servers}

    addresses = {_address_of(server) for server in target.servers} - {""}
    return target.provider == _SSH and bool(addresses) and addresses <= live_hosts


def _pick_target(targets: Mapping[str, Target], providers: set[str], preferred: str = "") -> str | None:
    matching = [name for name, target in targets.items() if target.provider in providers]
    if not matching:
        return None

    return preferred if preferred in matching else matching[0]


def _spare_machine_names(spare: Target, config: Config) -> dict[str, str]:
    names = {"jump host": spare.ssh.jump or config.cluster.ssh.jump or ""}

    if spare.servers:
        names["spare server"] = _name_of(spare.servers[0])
        names["spare server's address"] = _address_of(spare.servers[0])
    if spare.agents:
        names["spare agent"] = _name_of(spare.agents[0])
        names["spare agent's address"] = _address_of(spare.agents[0])

    return names


def _machine_names(config: Config) -> dict[str, str]:
    provisioned = [target for target in config.targets.values() if target.provider != _SSH]
    names = {}

    servers = [_name_of(server) for server in config.cluster.servers]
    if not servers:
        servers = [_name_of(server) for target in provisioned for server in target.servers]
    if servers:
        names["server"] = servers[0]

    agents = [_name_of(agent) for target in provisioned for agent in target.agents]
    if agents:
        names["agent"] = agents[0]
        names["another agent"] = agents[1] if len(agents) > 1 else agents[0]

    balancers = [target.load_balancer for target in config.targets.values() if target.load_balancer]
    if balancers:
        names["load balancer"] = balancers[0]

    return names


def _name_of(machine: str | Server) -> str:
    return machine if isinstance(machine, str) else machine.name


def _address_of(machine: str | Server) -> str:
    """Return a machine's address, or an empty string if drkit.yaml gives only its name."""
    if isinstance(machine, str):
        return ""
    return machine.address or ""


def _names_from_patches(config: Config) -> dict[str, str]:
    """Return the names of the first patched pooler and the first patched application Deployment."""
    patches = [patch for patch in config.patches if isinstance(patch, ObjectPatch)]
    names = {}

    poolers = [patch.metadata for patch in patches if patch.kind == "Pooler"]
    if poolers:
        names["pooler"] = poolers[0].name

    deployments = [patch.metadata for patch in patches if patch.kind == "Deployment"]
    applications = [deployment for deployment in deployments if deployment.namespace not in _SYSTEM_NAMESPACES]
    if applications:
        names["application"] = applications[0].name
        names["application's namespace"] = applications[0].namespace or ""

    return names


def _database_names(config: Config) -> dict[str, str]:
    """Return the names of the CloudNativePG cluster that drills use, or else of the first in drkit.yaml."""
    entries = [entry for entry in config.databases if isinstance(entry, CnpgDatabase)]
    if not entries:
        return {}

    drilled = [entry for entry in entries if entry.cnpg == config.drills.database]
    chosen = drilled[0] if drilled else entries[0]

    namespace, name = chosen.cluster
    names = {"PostgreSQL's namespace": namespace, "PostgreSQL cluster": name}
    if chosen.databases:
        names["database"] = chosen.databases[0]

    return names


def _names_from_point(point: Point, cluster: str) -> dict[str, str]:
    """Return the names of the point's first database in ``cluster`` (``namespace/name``), or in any if empty."""
    for source in point.stored_sources:
        located = parse_cnpg_source(source.name)
        if located is None:
            continue

        ref, database = located
        if not cluster or cluster == str(ref):
            return {"PostgreSQL's namespace": ref.namespace, "PostgreSQL cluster": ref.name, "database": database}

    return {}
