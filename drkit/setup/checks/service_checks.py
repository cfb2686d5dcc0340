"""Checks of supporting services: databases, WAL archiving, metrics, health URLs, scratch server and watchdog."""

from __future__ import annotations

import os
from collections.abc import Iterable
from functools import partial
from pathlib import Path

import psycopg

from drkit.cluster.nodes.inventory import cluster_machines, connect_node
from drkit.cluster.nodes.ssh import SshNode
from drkit.common import process
from drkit.common.config.model import Config
from drkit.common.config.sections import LOCAL_WATCHDOG, DsnDatabase
from drkit.common.errors import ConfigurationError, PreflightFailed, SourceFailed
from drkit.common.findings import Finding, Severity
from drkit.drill.faults import revert_timer
from drkit.drill.faults.watchdog import watchdog_obstacle
from drkit.drill.scenario_files import find_scenarios, load_scenarios
from drkit.providers.hetzner.project import cloud_endpoint
from drkit.restore.old_cluster import check_health_url
from drkit.service.monitor import prometheus
from drkit.setup.checks.runner import CheckSpec, passed, skipped, warning
from drkit.setup.discover import probe_url
from drkit.sources.postgres.client import programs
from drkit.sources.postgres.dsn_databases import read_dsn
from drkit.sources.postgres.scratch import container, sandbox_command
from drkit.sources.postgres.wal.wal_recovery import require_architecture
from drkit.sources.postgres.wal.wal_streams import WalStream, configured_streams

_SCRATCH_HINT = "for verify --deep: install postgresql-VERSION (no service is needed), or a Docker engine for this user"


def database_checks(config: Config) -> list[CheckSpec]:
    """Return a check for each database with a connection string: login works and a suitable pg_dump exists."""
    return [
        CheckSpec(f"database {database.name}", partial(_check_database, config, database))
        for database in config.databases
        if isinstance(database, DsnDatabase)
    ]


def _check_database(config: Config, database: DsnDatabase) -> Finding:

    dsn = read_dsn(database, "databases")
    try:
        with dsn.connect() as connection:
            major = connection.info.server_version // 10000
    except psycopg.Error as error:
        raise SourceFailed(
            f"{dsn.display_name}: {process.tail(str(error))}", "check the dsn, the server and its pg_hba.conf"
        ) from None
    program = programs.find_client("pg_dump", major, config.postgresql.bin_dirs)
    summary = f"{dsn.display_name}: PostgreSQL {major}, dumped with {program}"
    if missing := programs.missing_clients(major, config.postgresql.bin_dirs):
        hint = f"install them (Debian: postgresql-client-{major}) or add their directory to postgresql.bin_dirs"
        return warning(f"{summary}; missing in version {major}: {', '.join(missing)}", hint)
    return with_scratch_warning(config, summary, [major])


def with_scratch_warning(config: Config, summary: str, majors: Iterable[int]) -> Finding:
    """Return ``summary``, as a warning if ``verify --deep`` has neither the programs nor an image of a version."""
    for major in majors:
        if programs.find_server_bin_dir(major, tuple(config.postgresql.bin_dirs)) is not None:
            continue
        image = config.postgresql.scratch_image_for(major)
        if not (container.engine_version() and container.has_image(image)):
            return warning(
                f"{summary}; verify --deep needs PostgreSQL {major}, which is not installed on this machine",
                f"install postgresql-{major} (no service is needed), or run: docker pull {image}",
            )
    return passed(summary)


def metrics_checks(config: Config) -> list[CheckSpec]:
    """Return checks of the metrics destinations. They only warn, because jobs run without metrics."""
    checks = []
    if config.metrics.push is not None:
        checks.append(CheckSpec("metrics.push", partial(_check_pushgateway, config.metrics.push), warn_only=True))
    if config.metrics.textfile is not None:
        checks.append(CheckSpec("metrics.textfile", partial(_check_textfile, config.metrics.textfile), warn_only=True))
    return checks


def _check_pushgateway(url: str) -> Finding:
    """Query the readiness endpoint (https://github.com/prometheus/pushgateway#management-api)."""
    response = probe_url(f"{url.rstrip('/')}/-/ready")
    hint = "" if response.healthy else "check that the Pushgateway is running and reachable from this machine"
    severity = Severity.WARNING if not response.healthy else Severity.OK
    return Finding(severity=severity, message=f"{url}: {response.message}", hint=hint)


def _check_textfile(path: Path) -> Finding:

    prometheus.check_textfile_path(path)
    if not os.access(path.parent, os.W_OK):
        return warning(f"{path.parent} is not writable", "give this user write access")
    return passed(f"{path} is writable")


def health_checks(config: Config) -> list[CheckSpec]:
    """Return a check for each health URL. A URL that fails today cannot confirm a restore."""
    address = config.drills.address if config.drills.in_lab else None  # a lab's names do not resolve on the host
    return [
        CheckSpec(f"health URL {health.url}", partial(_check_health_url, health.url, address), warn_only=True)
        for health in config.health
    ]


def _check_health_url(url: str, address: str | None) -> Finding:
    if address:
        problem = check_health_url(url, address)
        hint = "deploy the application: drkit lab up --workload" if problem else ""
        severity = Severity.WARNING if (problem) else Severity.OK
        return Finding(severity=severity, message=problem or f"healthy at {address}", hint=hint)
    response = probe_url(url)
    hint = "" if response.healthy else "check the application, or correct the URL under health in drkit.yaml"
    severity = Severity.WARNING if not response.healthy else Severity.OK
    return Finding(severity=severity, message=response.message, hint=hint)


def scratch_checks(config: Config) -> list[CheckSpec]:
    """Return the check that ``verify --deep`` can start a scratch PostgreSQL server."""
    return [CheckSpec("scratch PostgreSQL", lambda: _check_scratch_server(config))]


def _check_scratch_server(config: Config) -> Finding:
    majors = programs.installed_server_versions(tuple(config.postgresql.bin_dirs))
    engine = container.engine_version()
    if not majors:
        if engine:
            return passed(f"no server programs; all versions in containers (Docker {engine})")
        return warning("no server programs, and no container engine", _SCRATCH_HINT)
    try:
        sandbox = sandbox_command.find_sandbox()
    except PreflightFailed as error:
        if engine:
            return passed(f"all versions in containers (Docker {engine}), because {error.message}")
        return warning(f"verify --deep will refuse to run: {error.message}", error.hint)
    installed = f"server programs of {', '.join(map(str, majors))}, sandboxed with {sandbox.mechanism} and seccomp"
    if not sandbox.contains_signals:
        return warning(
            f"{installed}; code in a dump could kill other processes of this user",
            "install bubblewrap and allow user namespaces, or upgrade to Linux 6.12 or newer",
        )
    others = f"other versions in containers (Docker {engine})" if engine else "no container engine for other versions"
    return passed(f"{installed}; {others}")


def drill_checks(config: Config, file: Path | None) -> list[CheckSpec]:
    """Return the checks for drills. Custom scenarios are looked up next to the configuration ``file``."""
    if not config.drills.allow:
        reason = "the lab allows every scenario" if config.drills.in_lab else "no scenario is allowed (drills: allow)"
        return [CheckSpec("drills", lambda: skipped(reason))]
    code = PreflightFailed.exit_code
    return [
        CheckSpec("allowed drills", partial(_check_allowed_scenarios, config, file)),
        CheckSpec("drill watchdog", partial(_check_watchdog, config), timeout_exit_code=code),
    ]


def _check_allowed_scenarios(config: Config, file: Path | None) -> str:
    available = {entry.name: entry for entry in find_scenarios(file)}
    unknown = [name for name in config.drills.allow if name not in available]
    if unknown:
        raise ConfigurationError(
            f"drills.allow: unknown scenario {', '.join(unknown)}", f"choose from: {', '.join(sorted(available))}"
        )
    for entry, scenario in load_scenarios(available[name] for name in config.drills.allow):
        if scenario.lab_only and not config.drills.in_lab:
            raise ConfigurationError(f"drills.allow: {entry.name} can only run in a lab", "remove it from the list")
    return ", ".join(config.drills.allow)


def _check_watchdog(config: Config) -> Finding:
    host, uses_provider = config.drills.watchdog, config.drills.provider == "hetzner"
    if host is None:
        if not uses_provider:
            return skipped("not configured, and not needed without a provider")
        message = "not configured: drills that power off a node are refused"
        return warning(message, "set drills.watchdog to a host with curl and systemd, or to `local`")
    if host == LOCAL_WATCHDOG:
        return passed("this machine")
    # If the watchdog is a cluster node, use its configured address.
    addresses = {machine.name: machine.address for machine in cluster_machines(config.cluster, None)}
    node = connect_node(host, addresses.get(host, host), config.cluster.ssh)
    try:
        problem = watchdog_obstacle(node, cloud_endpoint()) if uses_provider else revert_timer.unmet_requirements(node)
    finally:
        if isinstance(node, SshNode):
            node.close()
    if problem:
        raise PreflightFailed(f"watchdog {host}: {problem}", "fix this on the host, or choose another host")
    return passed(f"{host}: reachable and able to revert faults")


def replication_checks(config: Config) -> list[CheckSpec]:
    """Return a check of the privileges, settings and programs for each archived server."""
    try:
        streams = configured_streams(config)
    except ConfigurationError:  # the database's own check reports the secret
        return []
    return [
        CheckSpec(f"continuous archiving of {stream.name}", partial(_check_wal_stream, stream)) for stream in streams
    ]


def _check_wal_stream(stream: WalStream) -> str | Finding:

    with stream.connect() as primary, primary.session() as session:
        primary.require_safe_settings(session)
        primary.identify(session)
        server, received = primary.profile(session), primary.received_lsn(session)
    for program in ("pg_receivewal", "pg_basebackup"):
        programs.find_client(program, server.major, primary.bin_dirs)
    require_architecture(stream.name, server)
    if not (programs.find_server_bin_dir(server.major, primary.bin_dirs) or container.engine_version()):
        raise PreflightFailed(
            f"a recovery needs the server programs of PostgreSQL {server.major}, or Docker",
            f"install either (Debian: postgresql-{server.major})",
        )
    if received is None:
        return warning("no archiver is connected", "start it: drkit schedule run")
    return f"streaming through the slot {primary.slot}"
