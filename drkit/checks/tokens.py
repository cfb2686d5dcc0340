"""Whether the tokens of Hetzner Cloud projects are valid, and may write where that is needed.

A token that may only read is refused whatever is written, before anything else is looked at (code ``forbidden``;
https://docs.hetzner.cloud/reference/cloud#errors). So the question is a request without its required fields, out of
which nothing can be made.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from drkit.checks.result import Look, Seen
from drkit.config import secrets
from drkit.errors import DrkitError, PreflightFailed
from drkit.topology import hetzner

if TYPE_CHECKING:
    from collections.abc import Iterator

    import hcloud

    from drkit.config.model import Config, Secret

_SECONDS = 15.0
_READ_ONLY = frozenset({"token_readonly", "forbidden"})
_INVALID = frozenset({"invalid_input", "json_error", "unprocessable_entity"})


def looks(config: Config) -> list[Look]:
    """Return a check for each configured token. A lab's tokens are never sent to the real API."""
    if config.drills.in_lab and hetzner.is_hetzners_own():
        message = "lab token: valid only for the stand-in Hetzner API of drkit lab rehearse"
        return [Look(f"token {section}", lambda: Seen(message, skipped=True)) for section, _, _ in _tokens(config)]
    return [
        Look(f"token {section}", partial(_see, config, token, section, needs_write), late_code=PreflightFailed.exit_code)
        for section, token, needs_write in _tokens(config)
    ]


def _tokens(config: Config) -> Iterator[tuple[str, Secret, bool]]:
    """Yield the configuration key of each token, the token, and whether it needs write access."""
    if config.cluster.token is not None:
        yield "cluster.token", config.cluster.token, False
    for name, vault in config.vaults.items():
        if vault.storage_box.token is not None and name not in config.shares:
            yield f"vaults.{name}.storage_box.token", vault.storage_box.token, False
    if config.drills.token is not None:
        yield "drills.token", config.drills.token, bool(config.drills.allow)
    for name, target in config.clusters.items():
        if target.provider == "hetzner" and target.token is not None:
            yield f"clusters.{name}.token", target.token, True


def _see(config: Config, secret: Secret, section: str, writes: bool) -> Seen:  # noqa: FBT001 - bound by partial
    import hcloud  # noqa: PLC0415 - takes 0.3 s to import
    import requests  # noqa: PLC0415 - see above

    token = secrets.fetch(secret, section)
    client = hcloud.Client(
        token=token, api_endpoint=hetzner.endpoint(), application_name="drkit", timeout=_SECONDS, poll_max_retries=0
    )
    try:
        servers = client.request("GET", "/servers", params={"per_page": 1})["meta"]["pagination"]["total_entries"]
        may_write = _may_write(client)
    except hcloud.APIException as error:
        raise PreflightFailed(
            f"{section}: Hetzner's API rejected the token: {error.message} ({error.code})",
            "create a new token in the Hetzner Console: project, Security, API tokens",
        ) from error
    except (requests.RequestException, OSError) as error:
        raise PreflightFailed(f"{section}: Hetzner's API at {hetzner.endpoint()} does not answer: {error}") from error
    except (KeyError, TypeError, AttributeError) as error:
        raise PreflightFailed(f"{section}: unexpected response from Hetzner's API: {error!r}") from error
    summary = f"valid: a project with {servers} servers; {'read and write access' if may_write else 'read-only'}"
    if writes and not may_write:
        raise PreflightFailed(f"{section}: {summary}", "use a token with the permission Read & Write")
    excessive = may_write and section == "cluster.token"
    summary += "; a read-only token would be enough" if excessive else ""
    return _check_storage_boxes(config, token, summary) if may_write else Seen(summary)


def _check_storage_boxes(config: Config, token: str, summary: str) -> Seen:
    """Warn if the project of a write token contains a vault's Storage Box. Only lists the Storage Boxes."""
    from drkit.providers.hcloud import storage_box  # noqa: PLC0415 - imports hcloud

    api = storage_box.connect(token)
    urls = [vault.url for name, vault in config.vaults.items() if vault.is_remote and name not in config.shares]
    hint = "move the Storage Box to a Hetzner project of its own; a write token can lift delete protection"
    try:
        names = sorted({box.name for url in urls if (box := storage_box.find(api, url))})
    except DrkitError as error:
        message = f"{summary}; cannot tell whether it can delete the Storage Box: {error.message}"
        return Seen(message, warning=True, hint="run drkit check again")
    if not names:
        return Seen(summary)
    return Seen(f"{summary}; it can delete Storage Box {', '.join(names)} and all snapshots", warning=True, hint=hint)


def _may_write(client: hcloud.Client) -> bool:
    """Test for write access with an invalid request, which cannot create anything.

    The API rejects a read-only token before it validates the request
    (https://docs.hetzner.cloud/reference/cloud#errors).
    """
    import hcloud  # noqa: PLC0415 - see above

    try:
        client.request("POST", "/ssh_keys", json={})
    except hcloud.APIException as error:
        if error.code in _READ_ONLY:
            return False
        if error.code in _INVALID:
            return True
        raise
    return True
