"""A sample of Hetzner's server types, locations and images, in the API's format."""

from __future__ import annotations

import itertools
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

from drkit.common.clock import format_timestamp, parse_timestamp
from drkit_lab.hetzner_api.error_responses import InjectedErrors
from drkit_lab.hetzner_api.project_state import Document


class _ServerType(NamedTuple):
    name: str
    cores: int
    memory_gb: int
    disk_gb: int
    architecture: str


class _BalancerType(NamedTuple):
    name: str
    max_services: int
    max_targets: int


_EUROPE = "eu-central"
ZONES = {"nbg1": _EUROPE, "fsn1": _EUROPE, "hel1": _EUROPE, "ash": "us-east"}
"""The network zone of each location."""
_CITIES = {"nbg1": "Nuremberg", "fsn1": "Falkenstein", "hel1": "Helsinki", "ash": "Ashburn, VA"}

_SERVER_TYPES = (
    _ServerType("cax11", cores=2, memory_gb=4, disk_gb=40, architecture="arm"),
    _ServerType("cax21", cores=4, memory_gb=8, disk_gb=80, architecture="arm"),
    _ServerType("cx23", cores=2, memory_gb=4, disk_gb=40, architecture="x86"),
    _ServerType("cx33", cores=4, memory_gb=8, disk_gb=80, architecture="x86"),
    _ServerType("cpx21", cores=3, memory_gb=4, disk_gb=80, architecture="x86"),
    _ServerType("cpx22", cores=2, memory_gb=4, disk_gb=80, architecture="x86"),
)
_RETIRED_IN_EUROPE = {"cpx21": "2026-01-01T00:00:00Z"}
"""These types are still listed in Europe, but sold only in the US. The other types are sold only in Europe."""

_BALANCER_TYPES = (
    _BalancerType("lb11", max_services=5, max_targets=25),
    _BalancerType("lb21", max_services=15, max_targets=75),
    _BalancerType("lb31", max_services=30, max_targets=150),
)

DEPRECATED_IMAGE = "ubuntu-22.04"
"""An image whose removal is announced, and by default always lies in the future."""
_IMAGES = ("debian-12", "debian-13", "ubuntu-24.04", DEPRECATED_IMAGE)
_ARCHITECTURES = ("x86", "arm")

_REMOVAL_NOTICE = timedelta(days=90)

# Samples in euros with VAT. They have the magnitude of Hetzner's prices.
_CORE_PER_HOUR = 0.005
_BALANCER_PER_HOUR = 0.01
_IPV4_PER_HOUR = 0.001
_GB_PER_MONTH = 0.05
_FLOATING_IP_PER_MONTH = 3.5
_TRAFFIC_PER_TB = 1.19
_VAT_PERCENT = 19
_BILLED_HOURS_PER_MONTH = 625


def locations() -> list[Document]:
    """Return the items of ``GET /locations``."""
    return [_location_document(location_id, name) for location_id, name in enumerate(ZONES, start=1)]


def _location_document(location_id: int, name: str) -> Document:
    return {
        "id": location_id,
        "name": name,
        "description": _CITIES[name],
        "city": _CITIES[name],
        "country": "US" if ZONES[name].startswith("us") else "DE",
        "latitude": 0.0,
        "longitude": 0.0,
        "network_zone": ZONES[name],
    }


def server_types(injected: InjectedErrors) -> list[Document]:
    """Return the items of ``GET /server_types``, including those that are sold out or retired."""
    return [
        _server_type_document(type_id, server_type, injected)
        for type_id, server_type in enumerate(_SERVER_TYPES, start=1)
    ]


def _server_type_document(type_id: int, server_type: _ServerType, injected: InjectedErrors) -> Document:
    offers = []
    for location_id, location in enumerate(ZONES, start=1):
        is_listed = ZONES[location] == _EUROPE or server_type.name in _RETIRED_IN_EUROPE
        if is_listed:
            offers.append({"id": location_id, **_offer(server_type.name, location, injected)})

    return {
        "id": type_id,
        "name": server_type.name,
        "description": server_type.name.upper(),
        "cores": server_type.cores,
        "memory": float(server_type.memory_gb),
        "disk": server_type.disk_gb,
        "architecture": server_type.architecture,
        "category": "Shared",
        "cpu_type": "shared",
        "storage_type": "local",
        "deprecation": None,
        "prices": [_price(location, server_type.cores * _CORE_PER_HOUR) for location in ZONES],
        "locations": offers,
    }


def _offer(type_name: str, location: str, injected: InjectedErrors) -> Document:
    """Return the availability of a server type in one location."""
    default_removal = _RETIRED_IN_EUROPE.get(type_name) if ZONES[location] == _EUROPE else None
    removal = injected.removals.get(type_name, default_removal)
    offer = {"name": location, "deprecation": _deprecation(removal)}

    is_available = (type_name, location) not in injected.sold_out and not is_retired(offer)
    return {**offer, "available": is_available, "recommended": is_available}


def balancer_types(injected: InjectedErrors) -> list[Document]:
    """Return the items of ``GET /load_balancer_types``."""
    return [
        _balancer_type_document(type_id, balancer_type, injected)
        for type_id, balancer_type in enumerate(_BALANCER_TYPES, start=1)
    ]


def _balancer_type_document(type_id: int, balancer_type: _BalancerType, injected: InjectedErrors) -> Document:
    return {
        "id": type_id,
        "name": balancer_type.name,
        "description": balancer_type.name.upper(),
        "max_connections": 10000,
        "max_services": balancer_type.max_services,
        "max_targets": balancer_type.max_targets,
        "max_assigned_certificates": 10,
        "deprecation": _deprecation(injected.removals.get(balancer_type.name)),
        "prices": [_price(location, _BALANCER_PER_HOUR) for location in ZONES],
    }


def images(injected: InjectedErrors) -> list[Document]:
    """Return all images, including deprecated ones, once for each architecture."""
    year_after_next = datetime.now(UTC).year + 2
    removals = {DEPRECATED_IMAGE: f"{year_after_next}-01-01T00:00:00Z", **injected.removals}

    variants = itertools.product(_IMAGES, _ARCHITECTURES)
    return [
        _image_document(image_id, name, architecture, removals.get(name))
        for image_id, (name, architecture) in enumerate(variants, start=1)
    ]


def _image_document(image_id: int, name: str, architecture: str, removal: str | None) -> Document:
    flavor, _, version = name.partition("-")

    return {
        "id": image_id,
        "type": "system",
        "status": "available",
        "name": name,
        "description": name,
        "image_size": None,
        "disk_size": 5,
        "created": "2025-01-01T00:00:00Z",
        "created_from": None,
        "bound_to": None,
        "os_flavor": flavor,
        "os_version": version,
        "rapid_deploy": True,
        "protection": {"delete": False},
        "deprecation": _deprecation(removal),
        "deleted": None,
        "labels": {},
        "architecture": architecture,
    }


def is_retired(offer: Document) -> bool:
    """Return whether the announced removal of a type or image is in the past."""
    deprecation = offer["deprecation"]
    if not deprecation:
        return False

    return parse_timestamp(deprecation["unavailable_after"]) < datetime.now(UTC)


def _deprecation(removal: str | None) -> Document | None:
    if removal is None:
        return None

    announced = parse_timestamp(removal) - _REMOVAL_NOTICE
    return {"announced": format_timestamp(announced), "unavailable_after": removal}


def pricing(injected: InjectedErrors) -> Document:
    """Return the content of ``GET /pricing``."""

    def offers(types: list[Document]) -> list[Document]:
        return [{key: item[key] for key in ("id", "name", "prices")} for item in types]

    floating_ip = {"price_monthly": _amount(_FLOATING_IP_PER_MONTH)}
    storage = {"price_per_gb_month": _amount(_GB_PER_MONTH)}

    return {
        "currency": "EUR",
        "vat_rate": f"{_VAT_PERCENT:.2f}",
        "server_types": offers(server_types(injected)),
        "load_balancer_types": offers(balancer_types(injected)),
        "primary_ips": [{"type": "ipv4", "prices": [_rent(location, _IPV4_PER_HOUR) for location in ZONES]}],
        "floating_ips": [{"type": "ipv4", "prices": [{"location": location, **floating_ip} for location in ZONES]}],
        "floating_ip": floating_ip,
        "image": storage,
        "volume": storage,
        "server_backup": {"percentage": "20.00"},
    }


def _price(location: str, hourly: float) -> Document:
    return {**_rent(location, hourly), "included_traffic": 0, "price_per_tb_traffic": _amount(_TRAFFIC_PER_TB)}


def _rent(location: str, hourly: float) -> Document:
    monthly = hourly * _BILLED_HOURS_PER_MONTH
    return {"location": location, "price_hourly": _amount(hourly), "price_monthly": _amount(monthly)}


def _amount(gross: float) -> Document:
    net = gross / (1 + _VAT_PERCENT / 100)
    return {"net": f"{net:.4f}", "gross": f"{gross:.4f}"}
