"""``drkit restore --reap``."""

from __future__ import annotations

from typing import TYPE_CHECKING

import typer

from drkit.cli.common import reporter, show_json
from drkit.clock import SystemClock
from drkit.errors import ConfigurationError
from drkit.restore.reap import Reaped, reap, reap_all

if TYPE_CHECKING:
    from drkit.config.model import Config, Target


def remove_outlived(config: Config, to: str, *, as_json: bool) -> None:
    """Remove the expired rehearsals of target ``to``, or of all targets if it is empty. Needs no vault."""
    now = SystemClock().now()
    with reporter() as progress:
        if to:
            named(config, to)
            result = Reaped({to: reap(config, to, now, progress)}, {}, {})
        else:
            result = reap_all(config, now, progress)
        for target, error in result.quiet.items():
            progress.note(f"cannot check {target} (no rehearsal was started from this machine): {error.message}")
        for target, error in result.failed.items():
            progress.warn(f"{target}: an expired rehearsal may still exist: {error.message}")
    _show(result, as_json=as_json)
    if result.failed:
        raise typer.Exit(next(iter(result.failed.values())).exit_code)


def _show(done: Reaped, *, as_json: bool) -> None:
    if as_json:
        removed = {
            target: [{"kind": resource.kind, "name": resource.name, "became": resource.became} for resource in resources]
            for target, resources in done.removed.items()
        }
        errors = {target: error.message for target, error in done.failed.items()}
        show_json({"reaped": removed, "failed": errors, "not_looked_at": sorted(done.quiet)})
        return
    for target, resources in done.removed.items():
        for resource in resources:
            print(f"{target}: {resource.kind} {resource.name}: {resource.became}")
    if not any(done.removed.values()) and not done.failed:
        print("no expired rehearsals")


def named(config: Config, to: str) -> Target:
    """Return the target named ``to``.

    Raises:
        ConfigurationError: the target is not configured.
    """
    target = config.clusters.get(to)
    if target is None:
        configured = ", ".join(config.clusters) or "none"
        raise ConfigurationError(
            f"clusters: there is no target {to} (configured: {configured})",
            f"add it: clusters: {{{to}: {{provider: hetzner, token: {{env: HCLOUD_TOKEN}}, ssh: {{key: …}}}}}}, for a"
            " whole cluster; or {databases: [{name: …, dsn: {env: …}}]}",
        )
    return target
