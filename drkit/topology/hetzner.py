"""Reading a Hetzner Cloud project, and selecting the resources that belong to a cluster.

Resources stay raw API documents (https://docs.hetzner.cloud/), because library models drop unknown fields.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Any

from drkit.errors import SourceFailed

if TYPE_CHECKING:
    from collections.abc import Iterator

    import hcloud

Project = dict[str, list[dict[str, Any]]]
"""Raw resources by collection, such as ``servers`` or ``networks``."""

COLLECTIONS = (
    "servers",
    "networks",
    "firewalls",
    "load_balancers",
    "floating_ips",
    "primary_ips",
    "placement_groups",
    "ssh_keys",
    "volumes",
    "zones",
)
_ENDPOINT = "https://api.hetzner.cloud/v1"
_VARIABLE = "HCLOUD_ENDPOINT"
_PER_PAGE = 50
"""The API's maximum page size."""
_MOST_PAGES = 1000
_SECONDS = 30.0
_HINT = "check cluster.token: it must be a token of the project that the servers are in; read permission is enough"


def endpoint() -> str:
    """Return the API's address. As with the ``hcloud`` command, $HCLOUD_ENDPOINT overrides it."""
    return os.environ.get(_VARIABLE, _ENDPOINT)


def is_hetzners_own() -> bool:
    """Return whether the endpoint is Hetzner's own, and not a proxy or stand-in."""
    return endpoint() == _ENDPOINT


def read(token: str, endpoint: str) -> Project:
    """Read all resources of a project. A read-only token is enough.

    Primary zones include their record sets under ``rrsets``.

    Raises:
        SourceFailed: the API is unreachable or rejects a request.
    """
    import hcloud  # noqa: PLC0415 - takes 0.3 s to import
    import requests  # noqa: PLC0415 - see above

    client = hcloud.Client(token=token, api_endpoint=endpoint, application_name="drkit", timeout=_SECONDS)
    try:
        project = {collection: list(_pages(client, f"/{collection}", collection)) for collection in COLLECTIONS}
        for zone in project["zones"]:
            if zone["mode"] == "primary":  # the API refuses to list the records of a secondary zone
                zone["rrsets"] = list(_pages(client, f"/zones/{zone['id']}/rrsets", "rrsets"))
    except hcloud.APIException as error:
        raise SourceFailed(f"Hetzner's API refused: {error.message} ({error.code})", _HINT) from error
    except (requests.RequestException, OSError) as error:
        raise SourceFailed(f"Hetzner's API at {endpoint} does not answer: {error}") from error
    except (KeyError, TypeError, AttributeError) as error:
        raise SourceFailed(f"unexpected response from Hetzner's API: {error!r}") from error
    return project


def _pages(client: hcloud.Client, path: str, key: str) -> Iterator[dict[str, Any]]:
    page: int | None = 1
    for _ in range(_MOST_PAGES):
        response = client.request("GET", path, params={"page": page, "per_page": _PER_PAGE})
        yield from response[key]
        page = response["meta"]["pagination"]["next_page"]
        if page is None:
            return
    raise SourceFailed(f"Hetzner's API has more than {_MOST_PAGES} pages of {key}")
