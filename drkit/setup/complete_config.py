"""The steps of ``drkit init`` that add to a new or an existing ``drkit.yaml`` what a safe setup needs.

Each ``add_…`` function can be repeated, and keeps the user's own settings. Most are generators: they work while they
are consumed, and yield a message about what they have added. ``protect.py`` runs them in order. Each one loads
the file again, because ``update_config`` changes the file on disk, and not a ``Config`` that was loaded earlier.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import SplitResult, urlsplit

from drkit.backup.recovery_key.key import draft_file, read_record
from drkit.cluster.kube.connect import connect_cluster
from drkit.cluster.nodes.inventory import cluster_machines
from drkit.cluster.views.nodes import NodeView
from drkit.common import state
from drkit.common.clock import SystemClock
from drkit.common.errors import ConfigurationError, ProviderFailed, UsageError
from drkit.common.redaction import register_secret
from drkit.common.text_format import join_truncated
from drkit.config import loader, secrets
from drkit.config.dns_section import CLOUDFLARE, DnsAccount
from drkit.config.job_sections import ScheduleConfig
from drkit.config.loader import load_config, update_config
from drkit.config.model import Config
from drkit.config.references import KeyPath, find_secret_references
from drkit.config.sections import NEW_CLUSTER, SOURCE_GROUPS, ClusterConfig, Secret
from drkit.service.monitor.channels import AppriseServices, register_url_secrets
from drkit.service.monitor.job_events import BACKUP
from drkit.service.status.accepted_risks import record_acceptance
from drkit.service.status.jobs import EXTERNAL_SCHEDULE
from drkit.service.status.storage_location import ONSITE
from drkit.setup.config_file import OTHER_SETUP_HINT
from drkit.setup.discover import (
    DNS_READ_TOKEN_VARIABLE,
    DNS_TOKEN_VARIABLE,
    PLACEHOLDER_VAULT_URL,
    READ_TOKEN_VARIABLE,
    TOKEN_FILE,
    TOKEN_VARIABLE,
)
from drkit.setup.hetzner_project import match_project
from drkit.setup.vault_keys import discard_vault_keys, has_generated_key, make_vault_keys, vault_login
from drkit.sources.k3s.cluster_topology import TopologySource, project_reader
from drkit.target.providers.dns_zones import open_zones
from drkit.target.providers.hetzner import project
from drkit.target.providers.hetzner.tokens import probe_token
from drkit.target.traffic.moves import TrafficPlan
from drkit.vault.local_state import forget_former_addresses
from drkit.vault.points.archive_names import slug
from drkit.vault.ssh_commands import remote_path

_log = logging.getLogger(__name__)

_ZONES_SHOWN = 5

Changes = dict[KeyPath, Any]
"""New values by their path in the file, such as ``("vaults", "cluster", "url")``. None removes a key."""
Ask = Callable[[str], bool]
"""Puts a question to the user, whose default answer is yes."""


@dataclass(frozen=True, kw_only=True)
class SetupChoices:
    """What only the user knows; see ``drkit init --help``. An empty value changes nothing."""

    offsite: bool = False
    """Whether this machine is only for backups, so that a vault on its disk is not lost with the cluster."""
    external_schedule: bool = False
    skip_volumes: tuple[str, ...] = ()
    spares: tuple[str, ...] = ()
    """The addresses of existing machines on which to rebuild the cluster, one for each node."""
    dns_command: Path | None = None
    no_traffic: bool = False
    token: str = field(default="", repr=False)
    """A Hetzner Cloud token that may write. ``read_token`` is a read-only one for the backups."""
    read_token: str = field(default="", repr=False)
    dns_token: str = field(default="", repr=False)
    """A token of Cloudflare that may edit DNS records. ``dns_read_token`` is a read-only one for the chart."""
    dns_read_token: str = field(default="", repr=False)
    notify_url: str = field(default="", repr=False)
    ping_url: str = field(default="", repr=False)
    """The dead man's switch: a service that backups ping, and that alerts the user if the pings stop."""


def find_unused_location(file: Path) -> str:
    """Return the remote location that ``drkit init`` has written, or an empty string if it may have a backup."""
    config = load_config(file)

    # The first backup creates the signing key.
    signing_key = config.signing_key.file
    if signing_key is None or signing_key.exists() or read_record(file):
        return ""

    locations = set()
    for name in config.vaults.keys() - config.derived_vaults:
        vault = config.vaults[name]
        if not (vault.is_remote and has_generated_key(file, name, vault)):
            return ""
        locations.add(vault.url.removesuffix(f"/{name}"))

    return locations.pop() if len(locations) == 1 else ""


def relocate_vaults(file: Path, location: str) -> Iterator[str]:
    """Send future backups to ``location`` instead of this machine's disk or an unused address. Yield the changes.

    The SSH keys of an unused address are replaced if its directory changes.

    Raises:
        UsageError: a vault may have backups at another remote address.
    """
    config = load_config(file)
    urls = {name: f"{location.rstrip('/')}/{name}" for name in SOURCE_GROUPS if name in config.vaults}
    old_vaults = {name: config.vaults[name] for name, url in urls.items() if config.vaults[name].url != url}

    has_no_backup = bool(find_unused_location(file))

    changes = Changes()
    for name, old in old_vaults.items():
        is_unused = old.url.startswith(PLACEHOLDER_VAULT_URL) or has_no_backup
        if old.is_remote and not is_unused:
            raise UsageError(f"--vault: {file} already uses {old.url}", OTHER_SETUP_HINT)

        changes["vaults", name, "url"] = urls[name]
        changes["vaults", name, "ssh"] = vault_login(name) if location.startswith("ssh://") else None

    # sshd uses the first line that has a key, so an uploaded key stays restricted to its directory.
    for name, old in old_vaults.items():
        may_be_uploaded = has_no_backup and not old.url.startswith(PLACEHOLDER_VAULT_URL)
        if may_be_uploaded and remote_path(old.url) != remote_path(urls[name]):
            discard_vault_keys(file.parent, name, old)
            draft_file(file).unlink(missing_ok=True)  # its login is restricted to that directory too

    if old_vaults:
        make_vault_keys(file.parent, location, list(urls))
    update_config(file, changes)
    forget_former_addresses(load_config(file))

    for name, old in old_vaults.items():
        if old.is_remote:  # it has no backups
            yield f"vault {name}: {urls[name]}"
        else:
            yield f"vault {name}: {urls[name]}; earlier backups stay in {old.url}"


def add_basics(file: Path, choices: SetupChoices) -> None:
    """Add the user's simple choices, and the schedule of the backups."""
    config = load_config(file)
    changes = Changes()

    if choices.skip_volumes:
        distinct_claims = dict.fromkeys((*config.skip_volumes, *choices.skip_volumes))
        changes[("skip_volumes",)] = list(distinct_claims)

    if choices.external_schedule:
        changes["schedule", "external"] = True
    elif not (config.schedule.external or config.schedule.backup):
        changes["schedule", "backup"] = ScheduleConfig().backup

    update_config(file, changes)


def accept_chosen_risks(file: Path, choices: SetupChoices) -> Iterator[str]:
    """Accept the risks that ``--offsite`` and ``--external-schedule`` state, as ``drkit status accept`` does."""
    config = load_config(file)

    names = []
    if choices.offsite:
        names += [f"{ONSITE}/{name}" for name in config.vaults if name not in config.derived_vaults]
    if choices.external_schedule:
        names.append(EXTERNAL_SCHEDULE)

    if names:
        record_acceptance(config.cluster.name, names, SystemClock().now())
        yield f"accepted risks: {', '.join(names)}"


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
    nodes = cluster_machines(config.cluster, connect_cluster(config.cluster))
    _require_project(TOKEN_VARIABLE, token, nodes)


def check_read_token(cluster: ClusterConfig, token: str) -> None:
    """Raise ``DrkitError`` unless the token can read the cluster's Hetzner project, and cannot change it."""
    _, can_write = probe_token(register_secret(token), READ_TOKEN_VARIABLE, needs_write=False)
    if can_write:
        raise ConfigurationError(f"{READ_TOKEN_VARIABLE}: the token can write", "use one with the permission Read")

    _require_project(READ_TOKEN_VARIABLE, token, cluster_machines(cluster, connect_cluster(cluster)))


def add_notification(file: Path, choices: SetupChoices) -> Iterator[str]:
    """Store the URLs in files, where the scheduler finds them. They replace those of an earlier ``drkit init``."""
    config = load_config(file)
    prefix = slug(config.cluster.name)

    if url := choices.notify_url:
        check_notify_url(url)  # an invalid URL would stop the scheduler
        stored = store_secret(file, f"{prefix}.notify-url", url)
        others = [item for item in _written(file, "notify", "urls") if item not in (stored, {"env": "NOTIFY_URL"})]
        update_config(file, {("notify", "urls"): [*others, stored]})
        yield f"stored: {stored['file']}"

    if url := choices.ping_url:
        check_ping_url(url)
        stored = store_secret(file, f"{prefix}.ping-url", url)
        update_config(file, {("notify", "ping", BACKUP): stored})
        yield f"stored: {stored['file']}"


def add_dns_account(file: Path, token: str) -> Iterator[str]:
    """Test and store a token of Cloudflare. It replaces that of an earlier ``drkit init``."""
    config = load_config(file)
    if not (token and config.cluster.is_configured):
        return

    # A wrong token must not replace one that works, so it is tested before it is stored.
    zones = open_zones(DnsAccount(provider=CLOUDFLARE, token=Secret(env=DNS_TOKEN_VARIABLE))).zone_names()
    if not zones:
        raise ConfigurationError(f"{DNS_TOKEN_VARIABLE}: the token sees no zone", "give it access to your zones")

    stored = store_secret(file, f"{slug(config.cluster.name)}.dns-token", token)
    replaced = (stored, {"env": DNS_TOKEN_VARIABLE})
    accounts = _written(file, "dns")
    earlier = next((account for account in accounts if account.get("token") in replaced), {"provider": CLOUDFLARE})
    others = [account for account in accounts if account is not earlier]

    update_config(file, {("dns",): [*others, {**earlier, "token": stored}]})
    yield f"stored: {stored['file']}, for {join_truncated(zones, _ZONES_SHOWN)}"


def add_dns_read_token(file: Path, token: str) -> Iterator[str]:
    """Test a read-only token of Cloudflare, and give it to each account there whose zones it sees."""
    config = load_config(file)
    if not (token and config.dns):
        return

    reader = open_zones(DnsAccount(provider=CLOUDFLARE, token=Secret(env=DNS_READ_TOKEN_VARIABLE)))
    zones = set(reader.zone_names())
    for zone in zones:
        with suppress(ProviderFailed):
            reader.require_write_access(zone)
            raise ConfigurationError(f"{DNS_READ_TOKEN_VARIABLE}: the token can write", "give it only Zone, DNS, Read")

    covered = [
        index
        for index, account in enumerate(config.dns)
        if account.provider == CLOUDFLARE and zones.issuperset(open_zones(account).zone_names())
    ]
    if not covered:
        message = f"{DNS_READ_TOKEN_VARIABLE}: the token does not see all zones of an account in the section dns"
        raise ConfigurationError(message, "give it the same zones")

    stored = store_secret(file, f"{slug(config.cluster.name)}.dns-read-token", token)
    update_config(file, {("dns", index, "read_token"): stored for index in covered})
    yield f"stored: {stored['file']}"


def add_target(file: Path, choices: SetupChoices) -> Iterator[str]:
    """Add the target for a rebuild, and the way in which it gets the traffic."""
    before = load_config(file)
    if not before.cluster.is_configured:
        return

    nodes = cluster_machines(before.cluster, connect_cluster(before.cluster))

    if choices.spares:
        name = NEW_CLUSTER
        update_config(file, _spare_settings(before, nodes, choices.spares))
    else:
        name = next(iter(before.rebuild_targets), NEW_CLUSTER)
        if name not in before.targets or before.targets[name].provider == "hetzner":
            update_config(file, _hetzner_settings(file, name, choices.token, nodes))

    if name not in load_config(file).targets:
        _log.info("adding no target: neither a token nor --spare was given")
        return

    if choices.no_traffic:
        update_config(file, {("targets", name, "external_names"): ["*"]})
    if choices.dns_command:
        update_config(file, _dns_command_settings(file, name, choices.dns_command))

    after = load_config(file)
    if after.targets[name] != before.targets.get(name):
        yield _describe_target(after, name)


def _describe_target(config: Config, name: str) -> str:
    target = config.targets[name]
    description = f"target {name}: provider {target.provider or 'ssh'}"

    if target.dns:
        description += f"; a rebuild also changes the DNS of {', '.join(target.dns)}"
    return description


def add_read_token(file: Path, token: str) -> Iterator[str]:
    """Give the backups a token of their own, so that only restores and drills read the one that can write."""
    cluster = load_config(file).cluster
    if not (token and cluster.is_configured):
        return

    check_read_token(cluster, token)

    stored = store_secret(file, f"{slug(cluster.name)}.read-token", token)
    update_config(file, {("cluster", "token"): stored})
    yield f"stored: {stored['file']}"


def _spare_settings(config: Config, nodes: Sequence[NodeView], addresses: Sequence[str]) -> Changes:
    """Return a target of existing machines.

    A node's own address replaces that node. The others replace the k3s servers first, and then the agents. But if
    there are too few for all nodes, those that are not ready come first.
    """
    if NEW_CLUSTER in config.targets and config.targets[NEW_CLUSTER].creates_machines:
        raise UsageError(f"--spare: the target {NEW_CLUSTER} creates its own machines", "omit --spare")

    if len(addresses) > len(nodes):
        raise UsageError(f"--spare: expected at most one address for each of {', '.join(node.name for node in nodes)}")

    in_order = sorted(nodes, key=lambda node: not node.is_server)
    if len(addresses) < len(nodes):
        in_order.sort(key=lambda node: node.ready)

    own = {node.name: address for node in nodes for address in addresses if address in node.ips}
    other_nodes = [node.name for node in in_order if node.name not in own]
    other_addresses = [address for address in addresses if address not in own.values()]
    address_of = own | dict(zip(other_nodes, other_addresses, strict=False))

    spares: dict[str, list[dict[str, str]]] = {"server": [], "agent": []}
    for node in nodes:
        if node.name in address_of:
            spares[node.role].append({"name": node.name, "address": address_of[node.name]})

    return {
        ("targets", NEW_CLUSTER, "provider"): "ssh",
        ("targets", NEW_CLUSTER, "servers"): spares["server"],
        ("targets", NEW_CLUSTER, "agents"): spares["agent"],
    }


def _hetzner_settings(file: Path, name: str, token: str, nodes: Sequence[NodeView]) -> Changes:
    """Store the token, and return what a target at Hetzner still needs.

    Hetzner servers, network and load balancer are left out: a restore takes them from the backup.
    """
    if not token:
        return {}

    config = load_config(file)
    probe_token(register_secret(token), TOKEN_VARIABLE, needs_write=True)
    _require_project(TOKEN_VARIABLE, token, nodes)

    defaults: Changes = {("targets", name, "provider"): "hetzner"}
    token_paths: list[KeyPath] = [("cluster", "token"), ("targets", name, "token")]
    if config.drills.provider is None and name not in config.targets:
        defaults["drills", "provider"] = "hetzner"
        token_paths.append(("drills", "token"))

    # Fill in only the settings that the file does not have, so that what the user has written stays.
    written = loader.read_settings(loader.read_config_text(file), [*defaults, *token_paths])
    changes = {path: value for path, value in defaults.items() if written[path] is None}
    token_paths = [path for path in token_paths if written[path] is None]

    # Two kinds of reference get the new token all the same: {env: HCLOUD_TOKEN}, because the scheduler does not have
    # that variable, and {file: hcloud.token}, which an earlier drkit init has written.
    replaceable = (Secret(env=TOKEN_VARIABLE), Secret(file=file.with_name(TOKEN_FILE)))
    for reference in find_secret_references(config):
        section = reference.config_path[0]
        if reference.value in replaceable and section != "vaults":
            token_paths.append(reference.config_path)

    for path in token_paths:
        changes[path] = store_secret(file, TOKEN_FILE, token)
    return changes


def _require_project(variable: str, token: str, nodes: Sequence[NodeView]) -> None:
    if match_project(project.read_project(token, project.cloud_endpoint()), nodes) is None:
        raise ConfigurationError(
            f"{variable}: no Hetzner server of its project belongs to the cluster",
            f"check the token; if the cluster is not at Hetzner, unset {variable} and follow the hints of drkit status",
        )


def _dns_command_settings(file: Path, target: str, script: Path) -> Changes:
    """Return the script, and the names that it changes although drkit cannot see that they lead to the cluster."""
    text = secrets.fetch(Secret(file=script), "--dns-command")
    if not text.startswith("#!"):
        raise UsageError(f"--dns-command {script}: expected a script whose first line starts with #!")

    config = load_config(file)
    source = TopologySource(connect_cluster(config.cluster), (), project_reader(config.cluster), config=config)
    moves = TrafficPlan(source.collect(), config.targets[target]).moves
    hidden = [name for name, planned in moves.items() if planned.obstacle and planned.name.is_hidden]

    return {
        ("targets", target, "dns_command"): store_secret(file, "dns-command", text),
        ("targets", target, "dns"): sorted({*config.targets[target].dns, *hidden}) or None,
    }


def store_secret(file: Path, name: str, secret: str) -> dict[str, str]:
    """Write a secret beside the configuration, and return the setting that refers to it."""
    state.write_durably(file.with_name(name), f"{secret}\n")
    return {"file": name}


def _written(file: Path, *path: str) -> list[Any]:
    """Return a list as the user wrote it, without defaults or resolved paths."""
    return loader.read_settings(loader.read_config_text(file), [path])[path] or []
