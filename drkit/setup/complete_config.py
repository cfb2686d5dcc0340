"""Add to ``drkit.yaml`` what a safe setup needs. Each function can be repeated, and keeps the user's settings."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import SplitResult, urlsplit

import pyrage

from drkit.cluster.kube.connect import connect_cluster
from drkit.cluster.nodes.inventory import cluster_machines
from drkit.cluster.views.data import ClaimView
from drkit.cluster.views.network import IngressView
from drkit.cluster.views.nodes import NodeView
from drkit.cluster.views.workloads import WORKLOAD_VIEWS
from drkit.common import state
from drkit.common.errors import ConfigurationError, UsageError
from drkit.common.redaction import register_secret
from drkit.common.values import Ref
from drkit.config import loader, secrets
from drkit.config.loader import load_config, update_config
from drkit.config.model import Config
from drkit.config.references import KeyPath, find_secret_references
from drkit.config.sections import NEW_CLUSTER, SOURCE_GROUPS, Secret
from drkit.escrow.export_bundle import generated_key_path
from drkit.interfaces.source_discovery import start_discovery
from drkit.providers.hetzner import project
from drkit.service.monitor.job_events import BACKUP
from drkit.service.monitor.notifier import AppriseServices, register_url_secrets
from drkit.setup.checks.hetzner import probe_token
from drkit.setup.config_file import BACKUP_SCHEDULES
from drkit.setup.discover import (
    PLACEHOLDER_VAULT_URL,
    READ_TOKEN_VARIABLE,
    TOKEN_FILE,
    TOKEN_VARIABLE,
    DiscoveredProject,
    ingress_urls,
    match_project,
)
from drkit.setup.vault_keys import make_vault_keys, vault_login
from drkit.sources.commands.suggest_dump import suggest_dump
from drkit.sources.kinds import discover_sources, find_uncovered
from drkit.sources.volumes.checks import offer_borg
from drkit.vault.points.archive_names import slug

Changes = dict[KeyPath, Any]
Ask = Callable[[str], bool]
"""Puts a question to the user, whose default answer is yes."""


@dataclass(frozen=True, kw_only=True)
class SetupChoices:
    """What only the user knows; see ``drkit init --help``. An empty value changes nothing."""

    offsite: bool = False
    external_schedule: bool = False
    ssh_key: Path | None = None
    skip_volumes: tuple[str, ...] = ()
    spares: tuple[str, ...] = ()
    dns_command: str = ""
    no_traffic: bool = False
    token: str = field(default="", repr=False)
    read_token: str = field(default="", repr=False)
    notify_url: str = field(default="", repr=False)
    ping_url: str = field(default="", repr=False)


def relocate_vaults(file: Path, location: str) -> Iterator[str]:
    """Send future backups to ``location`` instead of this machine's disk, and yield what has changed."""
    config = load_config(file)
    changes = Changes()
    urls = {name: f"{location.rstrip('/')}/{name}" for name in SOURCE_GROUPS if name in config.vaults}
    moved = {name: config.vaults[name] for name, url in urls.items() if config.vaults[name].url != url}
    for name, vault in moved.items():
        if vault.is_remote and not vault.url.startswith(PLACEHOLDER_VAULT_URL):
            raise UsageError(f"--vault: {file} already uses {vault.url}", "for another setup, add --config FILE")
        changes |= {("vaults", name, "url"): urls[name], ("vaults", name, "offsite"): None}
        changes["vaults", name, "ssh"] = vault_login(name) if location.startswith("ssh://") else None
    if moved:
        make_vault_keys(file.parent, location, list(urls))
    update_config(file, changes)
    for name, vault in moved.items():
        yield f"vault {name}: {urls[name]}" + ("" if vault.is_remote else f"; earlier backups stay in {vault.url}")


def add_basics(file: Path, choices: SetupChoices) -> Iterator[str]:
    """Add schedules and a key for the escrow bundle."""
    config = load_config(file)
    changes = Changes()
    if choices.offsite:
        changes |= {("vaults", name, "offsite"): True for name in config.vaults if name not in config.derived_vaults}
    if choices.ssh_key and config.cluster.is_configured and not config.cluster.ssh.key:
        changes["cluster", "ssh", "key"] = str(choices.ssh_key)
    if choices.skip_volumes:
        changes[("skip_volumes",)] = list(dict.fromkeys((*config.skip_volumes, *choices.skip_volumes)))
    if choices.external_schedule:
        changes["schedule", "external"] = True
    elif not config.schedule.external:
        changes |= {("vaults", name, "schedule"): BACKUP_SCHEDULES[name] for name in config.unscheduled_vaults}
    if not config.escrow.recipients:
        key = generated_key_path(config, file)
        if not key.exists():  # an existing one may open earlier bundles
            state.write_durably(key, f"{pyrage.x25519.Identity.generate()}\n")
        identity = pyrage.x25519.Identity.from_str(secrets.fetch(Secret(file=key), "escrow key"))
        changes["escrow", "recipients"] = [str(identity.to_public())]
        yield f"key for the escrow bundle: {key}"
    update_config(file, changes)


def check_notify_url(url: str) -> None:
    """Raise ``ConfigurationError`` unless Apprise knows how to send to the URL."""
    _split_url("NOTIFY_URL", url)
    AppriseServices([register_url_secrets(url)], variable="NOTIFY_URL")


def check_ping_url(url: str) -> None:
    """Raise ``ConfigurationError`` unless the URL could be a dead man's switch."""
    parts = _split_url("PING_URL", url)
    if not (url.startswith(("http://", "https://")) and parts.hostname):
        raise ConfigurationError("PING_URL: expected a URL that starts with https://")


def _split_url(variable: str, url: str) -> SplitResult:
    try:
        return urlsplit(register_secret(url))
    except ValueError:  # its text may quote a part of the secret
        raise ConfigurationError(f"{variable}: not a valid URL", "percent-encode special characters") from None


def check_token(config: Config, token: str) -> None:
    """Raise ``DrkitError`` unless the token may write to the cluster's Hetzner project."""
    probe_token(register_secret(token), TOKEN_VARIABLE, needs_write=True)
    machines = cluster_machines(config.cluster, connect_cluster(config.cluster))
    _require_project(TOKEN_VARIABLE, token, machines, ())


def add_notification(file: Path, choices: SetupChoices) -> Iterator[str]:
    """Store the URLs in files, where the scheduler finds them. They replace those of an earlier ``drkit init``."""
    config = load_config(file)
    prefix = slug(config.cluster.name)
    if url := choices.notify_url:
        check_notify_url(url)  # an invalid URL would stop the scheduler
        stored = _store(file, f"{prefix}.notify-url", url)
        others = [item for item in _written(file, "notify", "urls") if item not in (stored, {"env": "NOTIFY_URL"})]
        update_config(file, {("notify", "urls"): [*others, stored]})
        if "failure" not in config.notify.events:
            update_config(file, {("notify", "events"): ["failure", *config.notify.events]})
        yield f"stored: {stored['file']}"
    if url := choices.ping_url:
        check_ping_url(url)
        stored = _store(file, f"{prefix}.ping-url", url)
        update_config(file, {("notify", "ping", BACKUP): stored})
        yield f"stored: {stored['file']}"


def add_sources(file: Path, ask: Ask) -> Iterator[str]:
    """Add a dump for each known database in a pod, and then each claim that no source covers."""
    config = load_config(file)
    discovery = start_discovery(config)
    if (api := discovery.api) is None:
        return
    names = [source.name for source in discover_sources(discovery)]
    workloads = [workload for view in WORKLOAD_VIEWS for workload in view.read_all(api) if workload.replicas]
    for workload in workloads:
        if workload.claims and all(
            config.skips_volume(Ref(workload.namespace, name)) for name in workload.claims.values()
        ):
            continue
        suggestion = suggest_dump(workload, names)
        if suggestion and ask(f"{workload.ref}: {suggestion.reason}. Back it up with a dump?"):
            _append_sources(file, suggestion.settings)
            names += [entry.source for entry in load_config(file).command_sources]
            yield f"added: a dump of {workload.ref}"
    discovery = start_discovery(load_config(file))
    sources = discover_sources(discovery)
    uncovered = {Ref(item.namespace, item.claim) for item in find_uncovered(discovery, sources)}
    claims = [str(claim.ref) for claim in ClaimView.read_all(api) if claim.ref in uncovered and claim.mode != "Block"]
    if claims and ask(f"Back up the files of {', '.join(claims)}?"):
        _append_sources(file, {"volumes": [{"claim": claim} for claim in claims]})
        yield f"added: the files of {', '.join(claims)}"


def install_programs(file: Path, ask: Ask) -> Iterator[str]:
    """Offer to install what the configured sources need on the nodes."""
    config = load_config(file)
    if config.volumes and config.cluster.is_configured and (api := connect_cluster(config.cluster)):
        yield from offer_borg(config, api, ask)


def add_target(file: Path, choices: SetupChoices) -> Iterator[str]:
    """Add the target for a rebuild, and the way in which it gets the traffic."""
    config = load_config(file)
    if not config.cluster.is_configured:
        return
    api = connect_cluster(config.cluster)
    machines = cluster_machines(config.cluster, api)
    hosts = [urlsplit(url).netloc for url in ingress_urls(IngressView.read_all(api) if api else ())]
    name = NEW_CLUSTER if choices.spares else next(iter(config.rebuild_targets), NEW_CLUSTER)
    if choices.spares:
        update_config(file, _spare_settings(config, machines, choices.spares))
    elif name not in config.targets or config.targets[name].provider == "hetzner":
        update_config(file, _hetzner_settings(file, name, choices.token, machines, hosts))
    if name not in load_config(file).targets:
        return
    if choices.no_traffic:
        update_config(file, {("targets", name, "no_traffic"): True})
    if choices.dns_command:
        entries = _dns_entries(_written(file, "targets", name, "dns") or hosts, choices.dns_command)
        update_config(file, {("targets", name, "dns"): entries})
    if (target := load_config(file).targets[name]) != config.targets.get(name):
        names = ", ".join(entry if isinstance(entry, str) else entry.name for entry in target.dns)
        yield f"target {name}: provider {target.provider or 'ssh'}" + (
            names and f"; a rebuild changes the DNS of {names}"
        )


def add_read_token(file: Path, token: str) -> Iterator[str]:
    """Give the backups a token of their own, so that only restores and drills read the one that can write."""
    cluster = load_config(file).cluster
    if not (token and cluster.is_configured):
        return
    if probe_token(register_secret(token), READ_TOKEN_VARIABLE, needs_write=False)[1]:
        raise ConfigurationError(f"{READ_TOKEN_VARIABLE}: the token can write", "use one with the permission Read")
    _require_project(READ_TOKEN_VARIABLE, token, cluster_machines(cluster, connect_cluster(cluster)), ())
    stored = _store(file, f"{slug(cluster.name)}.read-token", token)
    update_config(file, {("cluster", "token"): stored})
    yield f"stored: {stored['file']}"


def _spare_settings(config: Config, machines: Sequence[NodeView], addresses: Sequence[str]) -> Changes:
    if NEW_CLUSTER in config.targets and config.targets[NEW_CLUSTER].creates_servers:
        raise UsageError(f"--spare: the target {NEW_CLUSTER} creates its own servers", "omit --spare")
    nodes = sorted(machines, key=lambda node: not node.is_server)
    if len(addresses) != len(nodes):
        raise UsageError(f"--spare: expected one address for each of {', '.join(node.name for node in nodes)}")
    hosts = [{"name": node.name, "address": address} for node, address in zip(nodes, addresses, strict=True)]
    count = sum(node.is_server for node in nodes)
    settings = {"provider": "ssh", "servers": hosts[:count], "agents": hosts[count:]}
    return {("targets", NEW_CLUSTER, key): value for key, value in settings.items()}


def _hetzner_settings(file: Path, name: str, token: str, machines: Sequence[NodeView], hosts: Sequence[str]) -> Changes:
    """Leave out servers, network and load balancer: a restore takes them from the backup."""
    if not token:
        return {}
    config = load_config(file)
    probe_token(register_secret(token), TOKEN_VARIABLE, needs_write=True)
    found = _require_project(TOKEN_VARIABLE, token, machines, hosts)
    settings: Changes = {("targets", name, "provider"): "hetzner", ("targets", name, "dns"): list(found.dns)}
    tokens: list[KeyPath] = [("cluster", "token"), ("targets", name, "token")]
    if config.drills.provider is None and name not in config.targets:
        settings["drills", "provider"] = "hetzner"
        tokens.append(("drills", "token"))
    written = loader.read_settings(loader.read_config_text(file), [*settings, *tokens])
    replaced = (Secret(env=TOKEN_VARIABLE), Secret(file=file.with_name(TOKEN_FILE)))
    tokens = [path for path in tokens if written[path] is None]
    tokens += [
        item.config_path
        for item in find_secret_references(config)
        if item.value in replaced and item.config_path[0] != "vaults"
    ]
    changes = {path: value for path, value in settings.items() if value and written[path] is None}
    return changes | {path: _store(file, TOKEN_FILE, token) for path in tokens}


def _require_project(
    variable: str, token: str, machines: Sequence[NodeView], hosts: Sequence[str]
) -> DiscoveredProject:
    found = match_project(project.read_project(token, project.cloud_endpoint()), machines, hosts)
    if found is None:
        raise ConfigurationError(f"{variable}: no server of its project belongs to the cluster", "check the token")
    return found


def _dns_entries(entries: Sequence[Any], command: str) -> list[dict[str, Any]]:
    program = shutil.which(command)
    if program is None:
        raise UsageError(f"--dns-command {command}: no such program")
    if not entries:
        raise UsageError("--dns-command: no Ingress has a host", "without public traffic: drkit init --no-traffic")
    names = dict.fromkeys(entry if isinstance(entry, str) else entry["name"] for entry in entries)
    return [{"name": name, "command": [str(Path(program).absolute())]} for name in names]


def _store(file: Path, name: str, secret: str) -> dict[str, str]:
    state.write_durably(file.with_name(name), f"{secret}\n")
    return {"file": name}


def _written(file: Path, *path: str) -> list[Any]:
    return loader.read_settings(loader.read_config_text(file), [path])[path] or []


def _append_sources(file: Path, lists: Mapping[str, Sequence[Any]]) -> None:
    """Mark them optional: a name that drkit has found is not mistyped, so a missing source was deleted."""
    for key, entries in lists.items():
        update_config(file, {(key,): [*_written(file, key), *(entry | {"optional": True} for entry in entries)]})
