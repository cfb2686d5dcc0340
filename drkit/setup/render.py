"""Render and write a commented ``drkit.yaml``, and create the credentials that it refers to.

The file contains references to secrets, never their values. Unknown and guessed settings are commented out. Names from
the cluster and the provider are untrusted, and are escaped.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.setup.found import PASSPHRASE_FILE, SSH_KEY_FILE, STORAGE_BOX, TOKEN_VARIABLE, Machine
from drkit.setup.scalar import remark, scalar

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from drkit.setup.found import Found, Login, Page, Project

_LONGEST_NAME = 63
_COLUMN = 56
_TOKEN = f"{{env: {TOKEN_VARIABLE}}}"


def render(found: Found) -> str:
    """Return the text of a valid ``drkit.yaml`` for the discovered cluster."""
    sections = (
        _head(found),
        _cluster(found),
        _vaults(found.vault),
        _signing(),
        _databases(found),
        _health(found.pages),
        _drills(found),
        _escrow(),
        _notify(),
        _metrics(),
        _clusters(found),
    )
    return "\n\n".join("\n".join(section) for section in sections) + "\n"


def _line(text: str, comment: str) -> str:
    return f"{text.ljust(_COLUMN)}  {remark(comment)}"


def _off(text: str, comment: str) -> str:
    return _line(f"# {text}", comment)


def _list(names: Iterable[object]) -> str:
    return f"[{', '.join(map(scalar, names))}]"


def _head(found: Found) -> Iterator[str]:
    yield "# drkit configuration, written by `drkit init`. Test it with `drkit check`."
    yield "# Refer to secrets as {file: PATH} (relative to this file, mode 0600), {env: NAME} or {command: COMMAND}."
    if found.missing:
        yield "#"
        yield "# Not found:"
    for item in found.missing:
        yield remark(f"- {item.what}: {item.why}" + (f" ({item.hint})" if item.hint else ""))


def _cluster(found: Found) -> Iterator[str]:
    yield _line("cluster:", "the cluster to back up")
    yield _line(f"  name: {scalar(found.name[:_LONGEST_NAME] or 'k3s')}", "part of archive names: do not change it")
    if found.kubeconfig is not None:
        yield _line(f"  kubeconfig: {scalar(found.kubeconfig)}", "permissions: drkit/cluster/rbac*.yaml")
    else:
        yield _off("  kubeconfig: kubeconfig", "a file, or `ssh` to use a server's admin account")
    yield _line(f"  ssh: {_login(found.login)}", "root login for all nodes")
    servers = [node for node in found.machines if node.is_server]
    if servers:
        yield _line("  servers:", "control plane nodes; agents are discovered through the API")
        for node in servers:
            yield _line(f"    - {_machine(node)}", node.trouble or "SSH works")
    else:
        yield _off("  servers: [{name: k3s-1, address: 192.0.2.1}]", "control plane nodes")
    agents = [node for node in found.machines if not node.is_server]
    for node in agents:
        yield "  " + remark(f"agent {node.name} at {node.address}: {node.trouble or 'SSH works'}")
    if found.project is not None:
        yield _line(f"  token: {_TOKEN}", "Hetzner Cloud API token; read-only is enough")
    else:
        yield _off(f"  token: {_TOKEN}", "Hetzner Cloud API token; read-only is enough")


def _login(login: Login) -> str:
    parts = [("user", login.user), ("key", login.key), ("known_hosts", login.known_hosts)]
    entries = [f"{key}: {scalar(value)}" for key, value in parts if value]
    return "{" + ", ".join([*entries, *([f"port: {login.port}"] if login.port else [])]) + "}"


def _machine(machine: Machine) -> str:
    return f"{{name: {scalar(machine.name)}, address: {scalar(machine.address)}}}"


def _vaults(address: str) -> Iterator[str]:
    remote = (address or STORAGE_BOX).startswith("ssh://")
    yield _line("vaults:", "where backups are stored")
    if not address:
        yield "  # CHANGE the two addresses: a Storage Box's sub-account (ssh://USER@HOST:23/./DIR), or a directory."
    yield "  # Each vault has its own credentials. `drkit init --make-passphrase` creates them beside this file."
    yield "  # Keep a copy of the passphrases outside the cluster: without them no backup can be opened."
    if remote:
        yield "  # Add the lines of vaults.authorized_keys to .ssh/authorized_keys on the Storage Box. Their form:"
        yield '  #   restrict,command="borg-1.4 serve --append-only --restrict-to-repository PATH" PUBLIC_KEY'
        yield "  # Do not use install-ssh-key: its block ---- BEGIN SSH2 PUBLIC KEY ---- lets the key delete all"
        yield "  # backups over SFTP on port 22. To free space, prune from another machine with ssh: {prune_key: FILE}."
    for name, contents, schedule in (
        ("cluster", "datastore, servers' files, objects, topology", "0 3 * * *"),
        ("databases", "PostgreSQL", "0 */6 * * *"),
    ):
        base = (address or STORAGE_BOX).rstrip("/")
        yield _line(f"  {name}:", contents)
        yield _line(f"    url: {scalar(f'{base}/{name}')}", "a Borg repository; the first backup creates it")
        yield _line(f"    passphrase: {{file: {PASSPHRASE_FILE.format(vault=name)}}}", "decrypts the repository")
        yield _line("    keep: {daily: 7, weekly: 4}", "how many recovery points `drkit prune` keeps")
        yield _line(f'    schedule: "{schedule}"', "backup times for `drkit schedule run`, in UTC")
        if remote:
            login = f"key: {SSH_KEY_FILE.format(vault=name)}, known_hosts: known_hosts"
            yield _line(f"    ssh: {{{login}}}", "an append-only key for this vault")
            yield _off("    remote_path: borg-1.4", "remote Borg program; a Storage Box has several")
            yield _off("    storage_box: {token: {file: storage-box.token}}", "read-only: fill level, snapshot plan")


def _signing() -> Iterator[str]:
    yield _line("signing_key: {file: signing.key}", "signs recovery points; the first backup creates it")


def _databases(found: Found) -> Iterator[str]:
    if found.postgres:
        yield "# All databases of all CloudNativePG clusters are backed up automatically. Found so far:"
    for cluster in found.postgres:
        description = f"{cluster.name}: {', '.join(cluster.databases)}" if cluster.databases else cluster.name
        yield remark(f"- {description}")
    yield _line("databases: []", "other databases and options; replace [] with entries such as:")
    yield _off("  - {name: billing, dsn: {env: BILLING_DSN}}", "any PostgreSQL by its connection string")
    yield _off("  - {cnpg: postgres/main-db, read_from: replica}", "add databases: [a, b] to select a subset")


def _health(pages: Iterable[Page]) -> Iterator[str]:
    ordered = sorted(pages, key=lambda probe: not probe.answers)
    healthy = [probe for probe in ordered if probe.answers]
    yield _line("health:" if healthy else "health: []", "URLs that must respond after a restore and during drills")
    for probe in ordered:
        entry = f"  - {{url: {scalar(probe.url)}}}"
        if probe.answers:
            yield _line(entry, probe.said)
        else:
            # Line breaks in the URL are already escaped, so they cannot end the comment.
            yield _off(entry, f"guessed from an Ingress; {probe.said}")
    if not ordered:
        yield _off("  - {url: https://example.org/health}", "ideally one that also tests the database")


def _drills(found: Found) -> Iterator[str]:
    yield _line("drills:", "fault injection with `drkit drill`")
    yield _line("  allow: []", "scenarios allowed on this cluster; see `drkit drill list`")
    project = found.project
    if project is None:
        yield _off("  provider: hetzner", "powers servers off and on; needs a token")
        yield _off(f"  token: {_TOKEN}", "needs Read & Write")
    else:
        yield _line("  provider: hetzner", "powers servers off and on")
        yield _line(f"  token: {_TOKEN}", "needs Read & Write")
        if project.balancer_address:
            yield _off(f"  address: {scalar(project.balancer_address)}", "send HTTP probes here, bypassing DNS")
    yield _off("  watchdog: admin-host", "reverts faults on other hosts; `local` for this machine")
    yield _off("  hours: 01:00-05:00 Europe/Berlin", "when drills may start")
    if len(found.postgres) == 1 and _is_cnpg(found.postgres[0].name):
        yield _line(f"  database: {scalar(found.postgres[0].name)}", "where probes read and write")
    else:
        yield _off("  database: postgres/main-db", "where probes read and write, if there are several")


def _is_cnpg(name: str) -> bool:
    namespace, slash, cluster = name.partition("/")
    return bool(namespace and slash and cluster and "/" not in cluster)


def _escrow() -> Iterator[str]:
    yield _line("escrow:", "encrypted copy of all keys: `drkit keys export`")
    yield _line("  recipients: []", "public keys from age-keygen (age1…); keep the private key elsewhere")


def _notify() -> Iterator[str]:
    yield _off("notify: {urls: [{env: NOTIFY_URL}]}", "failure notifications; test with `drkit notify --test`")


def _metrics() -> Iterator[str]:
    yield _off("metrics: {push: http://pushgateway:9091}", "after each job of `drkit schedule`; or textfile: NAME.prom")


def _clusters(found: Found) -> Iterator[str]:
    """Yield the restore targets. Nodes have no addresses, because a restore replaces them."""
    servers = [node.name for node in found.machines if node.is_server]
    agents = [node.name for node in found.machines if not node.is_server]
    if found.project is None or not servers:
        yield _line("clusters: {}", "restore targets; replace {} with entries such as:")
        yield _off("  new-cluster:", "any name: `drkit restore --to new-cluster`")
        yield _off("    provider: ssh", "existing hosts; `hetzner` creates them and needs a token")
        yield _off("    servers: [{name: k3s-1, address: 198.51.100.1}]", "control plane nodes")
        yield _off("    agents: []", "worker nodes")
        return
    yield _line("clusters:", "restore targets: `drkit restore --to new-cluster`")
    yield _line("  new-cluster:", "any name")
    yield from _target(found.project, servers, agents)
    if not found.login.key:
        yield _off("    ssh: {key: ~/.ssh/id_ed25519}", "CHANGE: required; the SSH key for new servers")


def _target(project: Project, servers: list[str], agents: list[str]) -> Iterator[str]:
    yield _line("    provider: hetzner", "creates servers, network, firewall and load balancer")
    yield _line(f"    token: {_TOKEN}", "needs Read & Write")
    for key, value, comment in (
        ("server_type", project.server_type, "type of the new servers; same as now"),
        ("location", project.location, "location of the new servers; same as now"),
        ("image", project.image, "operating system; same as now"),
        ("load_balancer", project.load_balancer, "reused if it exists, otherwise recreated"),
        ("network", project.network, "reused if it exists, otherwise recreated"),
    ):
        if value:
            yield _line(f"    {key}: {scalar(value)}", comment)
        else:
            yield _off(f"    {key}: …", comment.partition(";")[0])
    yield _line(f"    servers: {_list(servers)}", "control plane nodes")
    yield _line(f"    agents: {_list(agents)}", "worker nodes")
    yield _off("    alternatives: [{location: fsn1}]", "fallbacks if the server type is sold out")
    yield _off(f"    dns: {_list(project.zones)}", "DNS names to point at the new cluster as the last step")
