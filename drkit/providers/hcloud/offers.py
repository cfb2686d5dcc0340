"""What Hetzner offers now, and which removals it has announced."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import TYPE_CHECKING

from drkit.providers.choices import Catalogue

if TYPE_CHECKING:
    from drkit.providers.hcloud.api import Api, Raw


def catalogue(api: Api) -> Catalogue:
    """Return the server types and locations. Hetzner keeps listing a type where it can no longer be ordered."""
    types = api.all("/server_types", "server_types")
    zones = {location["name"]: location["network_zone"] for location in api.all("/locations", "locations")}
    architectures = {kind["name"]: kind["architecture"] for kind in types}
    offers = {
        (kind["name"], offer["name"]): offer for kind in types for offer in kind["locations"] if not is_retired(offer)
    }
    in_stock = {key for key, offer in offers.items() if offer["available"]}
    return Catalogue(
        architectures=architectures,
        zones=zones,
        available={location: frozenset(name for name, site in in_stock if site == location) for location in zones},
        never=frozenset((name, location) for name in architectures for location in zones).difference(offers),
        removals={key: date for key, offer in offers.items() if (date := removal(offer))},
    )


def image(api: Api, name: str, architecture: str) -> Raw | None:
    """Return the image with that name or id, or None if it cannot be ordered."""
    if name.isdigit():
        found = api.get(f"/images/{name}", "image")
        images = [found] if found else []
    else:
        images = api.all("/images", "images", name=name, include_deprecated="true")
    usable = (raw for raw in images if raw["status"] == "available" and not raw["deleted"] and not is_retired(raw))
    return next((raw for raw in usable if raw["architecture"] == architecture), None)


def removal(offer: Raw) -> datetime | None:
    """Return when a type or image becomes unavailable, if Hetzner has announced that."""
    deprecation = offer.get("deprecation")
    return datetime.fromisoformat(deprecation["unavailable_after"]) if deprecation else None


def is_retired(offer: Raw) -> bool:
    """Return whether the announced removal of a type or image is in the past."""
    date = removal(offer)
    return date is not None and date < datetime.now(UTC)
