"""The steps that connect the new machines through WireGuard or Tailscale, before k3s is configured on them."""

from __future__ import annotations

import json
from collections import Counter
from dataclasses import replace
from pathlib import Path

from drkit.cluster.nodes.base import Node
from drkit.common import process
from drkit.common.clock import SystemClock, format_timestamp
from drkit.common.errors import PreflightFailed, RestoreFailed
from drkit.config import secrets
from drkit.sources.k3s.details import ServerFilesDetails
from drkit.sources.k3s.network import tailscale
from drkit.sources.k3s.network.tailscale import TailscaleLogin
from drkit.sources.k3s.network.wireguard import mesh_files
from drkit.sources.k3s.restore import install_k3s
from drkit.sources.k3s.restore.install_k3s import run_script
from drkit.sources.k3s.restore.node_setups import JoinedTailnet, NodeSetups, WriteNodeFiles
from drkit.steps.base import RestoreContext, Step, StepCall, StepCategory
from drkit.target.machines import TargetMachines

_PARALLEL_MACHINES = 16
_INSTALL_SECONDS = 900.0
_LOGIN_SECONDS = 120.0
_WIREGUARD_SCRIPT = """
if ! command -v wg-quick >/dev/null; then
    if command -v apt-get >/dev/null; then
        export DEBIAN_FRONTEND=noninteractive
        apt-get -q update && apt-get -q -y -o DPkg::Lock::Timeout=300 install --no-install-recommends wireguard-tools
    else
        dnf -y install wireguard-tools
    fi >&2 || { echo 'cannot install wireguard-tools' >&2; exit 1; }
fi
for interface; do
    systemctl enable --quiet "wg-quick@$interface" && systemctl restart "wg-quick@$interface" && continue
    journalctl --unit "wg-quick@$interface" --lines 10 --no-pager --output=cat >&2
    exit 1
done
"""
_INSTALL_TAILSCALE_SCRIPT = f"""
if ! command -v tailscale >/dev/null; then
    {install_k3s.FETCH_INSTALLER_SCRIPT}
    sh "$script" </dev/null >&2 || exit 1
fi
systemctl enable --quiet --now tailscaled
"""
# k3s would pass the key as an argument. It leaves a client alone that is running.
_LOGIN_SCRIPT = """
if ! tailscale status --json | grep -q '"BackendState": "Running"'; then
    key=$(mktemp -p /run) || exit 1
    trap 'rm -f "$key"' EXIT
    cat >"$key" && tailscale up --auth-key="file:$key" --timeout=60s --reset "$@" >&2 || exit 1
fi
tailscale status --json --peers=false
"""


class StartWireguard(Step):
    """Does nothing if no configuration names another one of the machines."""

    action = "wireguard"
    title = "connect the machines through WireGuard, with the old keys and the new endpoints"
    category = StepCategory.MACHINES

    def run(self, call: StepCall) -> None:
        machines = call.context.shared(TargetMachines)
        mesh = {name: interfaces for name, interfaces in call.context.shared(NodeSetups).mesh().items() if interfaces}

        def start(name: str) -> None:
            files = install_k3s.pack_files(mesh_files(mesh[name]))
            run_script(machines.node(name), install_k3s.UNPACK_SCRIPT, stdin=files)
            interfaces = [link.name for link in mesh[name]]
            run_script(machines.node(name), _WIREGUARD_SCRIPT, *interfaces, deadline=_INSTALL_SECONDS)

        with process.thread_pool(_PARALLEL_MACHINES, "wireguard") as pool:
            list(pool.map(start, mesh))
        for name, links in mesh.items():
            for link in links:
                if link.undialed:
                    call.reissue("WireGuard", f"{link.name} of {name} has no Endpoint for {', '.join(link.undialed)}")


class JoinTailnet(Step):
    """Logs the nodes in before k3s does, so that their settings can have the addresses in the tailnet."""

    action = "tailscale"
    title = "install Tailscale, and log the nodes in"
    category = StepCategory.MACHINES
    previews_preflight = True

    @classmethod
    def check(cls, context: RestoreContext) -> None:
        """Refuse a backed-up key that is too old to work."""
        settings = context.target.tailscale
        if isinstance(settings.installer, Path) and not settings.installer.is_file():
            raise PreflightFailed(
                f"targets.{context.plan.target}.tailscale.installer: cannot read {settings.installer}"
            )
        for step in () if settings.auth_key else context.plan.steps_of(WriteNodeFiles):
            since = step.source and ServerFilesDetails.of(context.sources[step.source]).expiring_key_since
            if since and SystemClock().now() - since > tailscale.MAX_KEY_AGE and not _has_joined(context):
                reason = f"it was written at {format_timestamp(since)}, and an auth key lasts at most 90 days"
                raise _unusable_key(context, step.machine.name, reason)

    @classmethod
    def preflight(cls, context: RestoreContext) -> None:
        """Ask Tailscale about each key."""
        token = context.target.tailscale.api_token
        section = f"targets.{context.plan.target}.tailscale"
        logins = {} if _has_joined(context) else _logins(context)
        api_token = secrets.fetch(token, f"{section}.api_token") if token and logins else ""
        users = Counter(login.key for login in logins.values())
        now = SystemClock().now()
        unchecked = []
        one_per_key = {(login.key, login.tags): machine for machine, login in logins.items()}
        for machine in one_per_key.values():
            login = logins[machine]
            try:
                if reason := tailscale.find_key_problem(login, api_token, machines=users[login.key], now=now):
                    raise _unusable_key(context, machine, reason)
            except tailscale.KeyNotChecked as error:
                unchecked.append(f"the Tailscale key of {machine} cannot be checked in advance: {error.message}")
        if unchecked:
            context.reporter.warn(unchecked[0])

    def run(self, call: StepCall) -> JoinedTailnet:
        context = call.context
        logins = _logins(call.context)

        def join(name: str) -> tuple[str, ...]:
            node = context.shared(TargetMachines).node(name)
            _install_tailscale(node, context)
            return _log_in(node, logins[name], context)

        with process.thread_pool(_PARALLEL_MACHINES, "tailscale") as pool:
            addresses = dict(zip(logins, pool.map(join, logins), strict=True))
        call.reissue("Tailscale", "remove the old nodes from the tailnet, which may still route the pod ranges to them")
        return JoinedTailnet(addresses=addresses)


def _has_joined(context: RestoreContext) -> bool:
    return bool(context.results_of(JoinedTailnet))


def _logins(context: RestoreContext) -> dict[str, TailscaleLogin]:
    setups = context.shared(NodeSetups)
    logins = {name: login for name, old in setups.old_nodes().items() if (login := tailscale.find_login(old.files))}
    key = setups.tailscale_key()
    return {name: replace(login, key=key or login.key) for name, login in logins.items()}


def _key_hint(context: RestoreContext) -> str:
    return f"create a reusable auth key, and set targets.{context.plan.target}.tailscale.auth_key"


def _unusable_key(context: RestoreContext, machine: str, reason: str) -> PreflightFailed:
    return PreflightFailed(f"the Tailscale key of {machine} cannot work: {reason}", _key_hint(context))


def _install_tailscale(node: Node, context: RestoreContext) -> None:
    url, script = install_k3s.locate_installer(context.target.tailscale.installer)
    try:
        run_script(node, _INSTALL_TAILSCALE_SCRIPT, url, stdin=script, deadline=_INSTALL_SECONDS)
    except RestoreFailed as error:
        hint = f"install it on the machine, or set targets.{context.plan.target}.tailscale.installer; then --resume"
        raise RestoreFailed(f"cannot install Tailscale: {error.message}", hint) from error


def _log_in(node: Node, login: TailscaleLogin, context: RestoreContext) -> tuple[str, ...]:
    arguments = [*([f"--login-server={login.control_server}"] if login.control_server else []), *login.extra_arguments]
    try:
        status = run_script(node, _LOGIN_SCRIPT, *arguments, stdin=login.key.encode(), deadline=_LOGIN_SECONDS)
    except RestoreFailed as error:
        hint = f"if the key is refused, {_key_hint(context)}; then --resume"
        raise RestoreFailed(f"cannot log in to Tailscale: {error.message}", hint) from error
    return tuple(json.loads(status)["TailscaleIPs"])
