"""``drkit lab``: up, status, down, balancer, shell, lose, rehearse.

Each command connects to the Docker engine before it imports the modules that do its work. Those modules import the
package docker, and ``docker_engine.connect`` explains what to do if that package is missing.
"""

from __future__ import annotations

import shlex
import sys
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from drkit.cli.common import (
    JsonOption,
    exit_codes_help,
    handle_errors,
    print_line,
    print_lines,
    print_table,
    reporter,
    show_json,
)
from drkit.common.errors import DrkitError, PreflightFailed, UsageError
from drkit_lab.k3s.released import BINARY_VARIABLE, IMAGES_VARIABLE, load_custom_k3s
from drkit_lab.topology import EXAMPLE, LAB_VARIABLE, MAX_AGENTS, MAX_SERVERS, LabDatastore, LabSpec

if TYPE_CHECKING:
    from drkit_lab.rehearse import LabRehearsalReport

_DATA_LOST_EXIT_CODE = 21

NameOption = Annotated[str, typer.Option("--name", help="Name of the lab. Several labs can run at the same time.")]


def add_to(app: typer.Typer) -> None:
    """Register ``drkit lab``. drkit finds this function through an entry point in ``lab/pyproject.toml``."""
    group = typer.Typer(rich_markup_mode=None, epilog=exit_codes_help(14, 16), no_args_is_help=True)
    group.callback()(lab)

    group.command("up", epilog=exit_codes_help(14, 16))(up)
    group.command("status", epilog=exit_codes_help(16))(status)
    group.command("down", epilog=exit_codes_help(16))(down)
    group.command("balancer", epilog=exit_codes_help(16))(balancer)
    group.command("shell", epilog=exit_codes_help(16))(shell)
    group.command("lose", epilog=exit_codes_help(16))(lose)
    group.command("rehearse", epilog=exit_codes_help(3, 13, 14, 16, 21))(run_rehearsal)

    app.add_typer(group, name="lab", rich_help_panel="Practice")


def lab() -> None:
    """Run a practice cluster in local containers.

    Needs a Docker engine, but no configuration.
    """


@handle_errors
def up(
    name: NameOption = EXAMPLE,
    servers: Annotated[int, typer.Option(help=f"Number of control plane nodes, 1 to {MAX_SERVERS}.")] = 1,
    agents: Annotated[int, typer.Option(help=f"Number of worker nodes, 0 to {MAX_AGENTS}.")] = 2,
    datastore: Annotated[LabDatastore, typer.Option(help="Type of the k3s datastore.")] = LabDatastore.ETCD,
    k3s: Annotated[
        Path | None,
        typer.Option(
            "--k3s",
            envvar=BINARY_VARIABLE,
            help="A k3s release binary for the nodes to run. Default: the image rancher/k3s, or else a stand-in.",
        ),
    ] = None,
    k3s_images: Annotated[
        Path | None,
        typer.Option(
            "--k3s-images",
            envvar=IMAGES_VARIABLE,
            help="The k3s air-gap archive (k3s-airgap-images-….tar.zst), for use without a registry.",
        ),
    ] = None,
    disk: Annotated[int, typer.Option(help="Disk space for k3s per node in GiB. 0 means no limit.")] = 0,
    workload: Annotated[
        bool, typer.Option("--workload", help="Deploy a sample workload: PostgreSQL, PgBouncer, a web application.")
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Create a lab, or restart it after a reboot.

    Images are pulled or built on first use. A new lab runs k3s, CloudNativePG and Traefik if their images can be
    pulled, and stand-ins otherwise. Set DRKIT_LAB_REGISTRY to a mirror to pull from, or to "none" for the stand-ins.
    With DRKIT_LAB_REAL=1, the command fails instead of using a stand-in.
    """
    release = load_custom_k3s(k3s, k3s_images)
    k3s_digest = "" if release is None else release.digest
    spec = LabSpec(name, servers=servers, agents=agents, datastore=datastore, k3s=k3s_digest, disk=disk)

    from drkit_lab import docker_engine

    engine = docker_engine.connect()

    from drkit_lab import lifecycle
    from drkit_lab.status import collect_status

    try:
        with reporter() as progress:
            lifecycle.up(engine, spec, progress, k3s=release, workload=workload)
    except DrkitError as error:
        error.hint = error.hint or f"run the same command again to resume; to start over: drkit lab down --name {name}"
        raise

    _print_status(collect_status(engine, name), as_json=as_json)


@handle_errors
def status(name: NameOption = EXAMPLE, as_json: JsonOption = False) -> None:
    """Show a lab's nodes, addresses and configuration files."""
    spec = LabSpec(name)

    from drkit_lab import docker_engine

    engine = docker_engine.connect()

    from drkit_lab.status import collect_status

    _print_status(collect_status(engine, spec.name), as_json=as_json)


@handle_errors
def down(name: NameOption = EXAMPLE, as_json: JsonOption = False) -> None:
    """Remove a lab's containers, network, volumes and files.

    Images are kept for the next lab.
    """
    spec = LabSpec(name)

    from drkit_lab import docker_engine

    engine = docker_engine.connect()

    from drkit_lab import containers, lifecycle

    with reporter() as progress:
        removed = lifecycle.down(engine, spec.name, progress)

    if as_json:
        show_json({"name": spec.name, "removed": removed})
    elif removed:
        print_line(f"lab {spec.name}: removed")
    else:
        print_line(f"lab {spec.name}: nothing to remove")
        if labs := containers.list_labs(engine):
            print_lines([f"existing labs: {', '.join(labs)}", f"to remove one: drkit lab down --name {labs[0]}"])


@handle_errors
def balancer(
    name: NameOption = EXAMPLE,
    interval: Annotated[int, typer.Option(help="Seconds between two checks of a target, at least 3.")] = 15,
    timeout: Annotated[int, typer.Option(help="Timeout of a check in seconds, at most the interval.")] = 10,
    retries: Annotated[int, typer.Option(help="Consecutive results needed to change a target's state.")] = 3,
    as_json: JsonOption = False,
) -> None:
    """Configure the health check of the lab's load balancer.

    The defaults are those of the reference cluster.
    """
    from drkit_lab.routing_config import HaproxyCheck

    try:
        check = HaproxyCheck(interval, timeout, retries)
    except ValueError as error:
        raise UsageError(f"Hetzner does not support this health check: {error}") from error

    from drkit_lab import docker_engine

    engine = docker_engine.connect()

    from drkit_lab import containers, running
    from drkit_lab.topology import ContainerRole

    topology = containers.find_lab(engine, name)
    container = None
    if topology is not None:
        container = containers.find_container(engine, topology.first(ContainerRole.BALANCER).name)
    if container is None:
        raise PreflightFailed(f"there is no lab {name}", f"create it: drkit lab up --name {name}")

    running.set_health_check(container, check)

    if as_json:
        show_json({"name": name, "interval": interval, "timeout": timeout, "retries": retries})
    else:
        print_line(f"lab {name}: targets are checked every {interval} s, timeout {timeout} s, {retries} retries")


@handle_errors
def shell(name: NameOption = EXAMPLE, as_json: JsonOption = False) -> None:
    """Open a shell in which the lab is your cluster.

    Creates the lab with the sample workload if it does not exist. The tutorial and the runbooks work there as written.
    """
    from drkit.common.progress import PlainReporter
    from drkit_lab import docker_engine

    engine = docker_engine.connect()

    from drkit_lab import practice

    exit_code = practice.run_shell(engine, LabSpec(name).name, PlainReporter())

    if as_json:
        show_json({"name": name, "exit_code": exit_code})
    else:
        print_line(f"the lab keeps running; to remove it: {shlex.quote(sys.argv[0])} lab down --name {name}")
    raise typer.Exit(exit_code)


@handle_errors
def lose(
    name: Annotated[str, typer.Option("--name", envvar=LAB_VARIABLE, help="Name of the lab.")] = EXAMPLE,
    keys: Annotated[bool, typer.Option("--keys", help="Also delete the shell's drkit.yaml and its keys.")] = False,
    as_json: JsonOption = False,
) -> None:
    """Delete every server of a lab, to practice a restore.

    The Storage Box, the load balancer and the DNS server stay.
    """
    from drkit_lab import docker_engine

    engine = docker_engine.connect()

    from drkit_lab import owner_machine, practice

    with reporter() as progress:
        deleted = practice.lose_servers(engine, LabSpec(name).name, progress)

    if keys:
        owner_machine.lose_setup(practice.find_files(engine, name))
        deleted.append("drkit.yaml and its keys")

    if as_json:
        show_json({"name": name, "deleted": deleted})
    else:
        print_lines([f"lab {name}: deleted {', '.join(deleted) or 'nothing'}", "next: drkit restore"])


class RehearsalDrill(StrEnum):
    """A drill that destroys the cluster."""

    DATABASE_LOST = "database-lost-to-the-minute"


class RehearsalMode(StrEnum):
    """The restore mode of a rehearsal."""

    ETCD = "etcd"
    MANIFESTS = "manifests"


@handle_errors
def run_rehearsal(
    drill: Annotated[
        RehearsalDrill | None,
        typer.Argument(help="Archive the WAL under load. Exit with 21 if more than the last minute is lost."),
    ] = None,
    name: NameOption = "rehearsal",
    mode: Annotated[
        RehearsalMode, typer.Option(help="Keep the cluster's identity (etcd), or create a new one (manifests).")
    ] = RehearsalMode.ETCD,
    keep: Annotated[bool, typer.Option("--keep", help="Keep the lab and the restored cluster afterwards.")] = False,
    as_json: JsonOption = False,
) -> None:
    """Create a lab, back it up, destroy it and restore it.

    The restore uses a stand-in for Hetzner's API that creates containers as servers.
    """
    spec = LabSpec(name)

    from drkit_lab import docker_engine

    engine = docker_engine.connect()

    from drkit_lab.rehearse import rehearse

    with reporter() as progress:
        report = rehearse(engine, spec, mode.value, progress, keep=keep, under_load=drill is not None)

    if as_json:
        show_json(report)
    else:
        _print_rehearsal(report)

    if drill is not None and not report["writes"]["rpo_met"]:
        raise typer.Exit(_DATA_LOST_EXIT_CODE)


def _print_rehearsal(report: LabRehearsalReport) -> None:
    from drkit.restore.engine.report_output import describe_match

    if differing := report["differing_objects"]:
        verdict = f"Kubernetes objects that differ from the backup: {differing}, see the report"
    else:
        verdict = describe_match(report["compared"])
    print_line(f"restored {report['point']} in {report['rto_seconds']:.0f} s, mode {report['mode']}; {verdict}")

    for host, site in report["sites"].items():
        print_line(f"http://{host}/health answers {site['health']}, {site['present']} of {site['documents']} documents")

    if "writes" in report:
        counts = [f"{name.replace('_', ' ')}: {value}" for name, value in report["writes"].items()]
        print_line(f"writes         {', '.join(counts)}")

    print_line(f"report         {report['report']}")


def _print_status(document: dict[str, Any], *, as_json: bool) -> None:
    """Print the result of ``status.collect_status``."""
    if as_json:
        show_json(document)
        return

    print_line(f"lab {document['name']}: {document['state']}, network {document['network']}")

    rows = []
    for node in document["nodes"]:
        state = "Ready" if node["ready"] else f"{node['state']}, not Ready"
        rows.append([node["name"], node["role"], node["address"], state])
    print_table(["NODE", "ROLE", "ADDRESS", "STATE"], rows)

    lines = [
        f"k3s            {document['k3s']['version'] or 'does not answer'}",
        f"kubeconfig     {document['kubeconfig'] or 'none yet'}",
        f"Storage Box    {document['box']['url']}",
        f"load balancer  {document['load_balancer']['address']}",
        f"DNS server     {document['dns']['address']} for {document['dns']['zone']}",
        f"configuration  {document['config']}",
    ]

    workload = document["workload"]
    if workload is not None:
        lines.append(f"workload       {'healthy' if workload['healthy'] else 'not healthy'}")
        details = [*workload["sites"].values(), *workload["problems"]]
        lines += [f"               {detail}" for detail in details]

    print_lines([*lines, "", *_next_steps(document)])


def _next_steps(document: dict[str, Any]) -> list[str]:
    if document["state"] != "up":
        return [
            "next: resume it, with the options that it was created with, or remove it",
            f"  drkit lab up --name {document['name']}",
            f"  drkit lab down --name {document['name']}",
        ]

    directory = Path(document["config"]).parent
    key = Path(document["ssh"]["key"]).relative_to(directory)
    known_hosts = Path(document["ssh"]["known_hosts"]).relative_to(directory)
    first_node = document["nodes"][0]

    return [
        "next: take a backup",
        f"  cd {shlex.quote(str(directory))}",
        "  drkit backup",
        "to log in to a node from that directory:",
        f"  ssh -i {key} -o UserKnownHostsFile={known_hosts} root@{first_node['address']}",
    ]
