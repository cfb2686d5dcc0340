"""What a token of Hetzner's API may do."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, NamedTuple

from drkit.common import progress
from drkit.common.certificate_authorities import certificate_hint
from drkit.common.errors import PreflightFailed
from drkit.target.providers.hetzner import project

if TYPE_CHECKING:
    import hcloud

_TOKEN_SECONDS = 15.0
_READ_ONLY_CODES = frozenset({"token_readonly", "forbidden"})
_INVALID_REQUEST_CODES = frozenset({"invalid_input", "json_error", "unprocessable_entity"})

_log = logging.getLogger(__name__)


class ProbedToken(NamedTuple):
    """A token that Hetzner's API accepts."""

    summary: str
    """Such as ``valid: a project with 3 Hetzner servers; read-only``."""
    may_write: bool


def probe_token(token: str, section: str, *, needs_write: bool) -> ProbedToken:
    """Ask Hetzner's API what a token may do. This changes nothing in the project.

    Args:
        section: the token's name in messages, such as ``cluster.token``.

    Raises:
        PreflightFailed: the token is invalid, it is read-only despite ``needs_write``, or the API does not answer.
    """
    import hcloud  # noqa: PLC0415 - slow to import
    import requests  # noqa: PLC0415

    if not token.isascii():  # an HTTP header could not carry it
        raise PreflightFailed(f"{section}: the token has a character that no token has", "copy it again")

    client = hcloud.Client(
        token=token,
        api_endpoint=project.cloud_endpoint(),
        application_name="drkit",
        timeout=_TOKEN_SECONDS,
        poll_max_retries=0,
    )

    try:
        with progress.log_duration(_log, "Hetzner: GET /servers, POST /ssh_keys"):
            first_page = client.request("GET", "/servers", params={"per_page": 1})
            server_count = first_page["meta"]["pagination"]["total_entries"]
            may_write = _has_write_access(client)
    except hcloud.APIException as error:
        raise PreflightFailed(
            f"{section}: Hetzner's API rejected the token: {error.message} ({error.code})",
            "create a new token in the Hetzner Console: project, Security, API tokens",
        ) from error
    except (requests.RequestException, OSError) as error:
        raise PreflightFailed(
            f"{section}: Hetzner's API at {project.cloud_endpoint()} does not answer: {error}", certificate_hint(error)
        ) from error
    except (KeyError, TypeError, AttributeError) as error:
        raise PreflightFailed(f"{section}: unexpected response from Hetzner's API: {error!r}") from error

    access = "read and write access" if may_write else "read-only"
    summary = f"valid: a project with {server_count} Hetzner servers; {access}"
    if needs_write and not may_write:
        raise PreflightFailed(f"{section}: {summary}", "use a token with the permission Read & Write")

    return ProbedToken(summary, may_write)


def _has_write_access(client: hcloud.Client) -> bool:
    """Test for write access with an invalid request, which cannot create anything.

    The API rejects a read-only token before it validates the request
    (https://docs.hetzner.cloud/reference/cloud#errors).
    """
    import hcloud  # noqa: PLC0415 - slow to import

    try:
        client.request("POST", "/ssh_keys", json={})
    except hcloud.APIException as error:
        if error.code in _READ_ONLY_CODES:
            return False
        if error.code in _INVALID_REQUEST_CODES:
            return True
        raise

    return True
