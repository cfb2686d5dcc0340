"""Prometheus, which keeps a write-ahead log of numbered files in its volume, and does not start if one is missing.

Its API: https://prometheus.io/docs/prometheus/2.53/querying/api/.
"""

from __future__ import annotations

import struct
import time
from pathlib import Path

from drkit_lab.image_recipes import DEBIAN_SUITE
from drkit_lab.packages import ensure_debian_files
from tests.support.applications.application import Application, Endpoint, Launch, Place

_VERSION = "2.53.3"
_METRIC = "text_length"


class Prometheus(Application):
    """A text is the label of a series, whose only sample is the text's length.

    Args:
        options: more arguments of the server, such as ``--storage.tsdb.min-block-duration=2s``.
    """

    name = "prometheus"
    ready_path = "/-/ready"
    has_volume = True
    has_database = False

    def __init__(self, *options: str) -> None:
        self._options = options

    def install(self) -> Path:
        root = ensure_debian_files(f"prometheus-{_VERSION}", [f"prometheus={_VERSION}+*"], DEBIAN_SUITE)
        return root / "usr/bin/prometheus"

    def launch(self, place: Place) -> Launch:
        argv = [
            str(place.installation),
            f"--config.file={place.settings}/prometheus.yml",
            f"--storage.tsdb.path={place.volume}",
            f"--web.listen-address={place.address}:{place.port}",
            "--web.enable-remote-write-receiver",
            *self._options,
        ]
        return Launch(argv=argv, files={"prometheus.yml": "scrape_configs: []"})

    def set_up(self, endpoint: Endpoint) -> None:
        """Do nothing: Prometheus has no accounts."""

    def write(self, endpoint: Endpoint, text: str) -> None:
        request = _write_request({"__name__": _METRIC, "text": text}, len(text))
        headers = {"Content-Type": "application/x-protobuf", "Content-Encoding": "snappy"}
        endpoint.request("POST", "/api/v1/write", data=_snappy_block(request), headers=headers)

    def read(self, endpoint: Endpoint) -> list[str]:
        answer = endpoint.request("GET", "/api/v1/query", params={"query": f"{_METRIC}[1d]"}).json()

        texts = []
        for series in answer["data"]["result"]:
            text = series["metric"]["text"]
            values = [int(value) for _time, value in series["values"]]
            assert values == [len(text)], f"wrong samples: {series}"
            texts.append(text)
        return texts


def _write_request(labels: dict[str, str], value: float) -> bytes:
    """Return one current sample as protobuf: https://prometheus.io/docs/specs/prw/remote_write_spec/.

    Debian's build has no OTLP receiver, which would accept JSON.
    """
    value_field = b"\x09" + struct.pack("<d", value)
    milliseconds_field = b"\x10" + _varint(time.time_ns() // 1_000_000)

    series = b""
    for name, content in sorted(labels.items()):
        series += _field(1, _field(1, name.encode()) + _field(2, content.encode()))
    series += _field(2, value_field + milliseconds_field)
    return _field(1, series)


def _snappy_block(content: bytes) -> bytes:
    """Return a block of one literal, whose tag announces a length of four bytes (Snappy's format_description.txt)."""
    return _varint(len(content)) + b"\xfc" + struct.pack("<I", len(content) - 1) + content


def _field(number: int, content: bytes) -> bytes:
    length_delimited = 2
    return _varint(number << 3 | length_delimited) + _varint(len(content)) + content


def _varint(number: int) -> bytes:
    rest, low_bits = divmod(number, 128)
    return bytes([low_bits | 128]) + _varint(rest) if rest else bytes([low_bits])
