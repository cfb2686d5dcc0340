"""Open-loop scheduling of probe requests, and the handling of broken sessions."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

from drkit.availability.drill.probes.client import ProbeClient
from drkit.availability.drill.probes.network_clients import HttpProbeClient
from drkit.availability.drill.probes.prober_config import HttpRequest
from drkit.availability.drill.record import FAILED, OK, ProbeResult, SkippedRequest, read_record
from tests.support.drill import fake_servers
from tests.support.drill.fake_servers import SILENT, Target
from tests.support.drill.probe_clients import NO_TUNNELS, echo_client, write_client
from tests.support.drill.probe_runner import OPEN_LOOP_MARKS, TIMEOUT, run_probes, run_punctually

pytestmark = OPEN_LOOP_MARKS


def http_client(target: Target) -> ProbeClient:
    return HttpProbeClient(HttpRequest(f"http://127.0.0.1:{target.port}/"), NO_TUNNELS)


def test_hanging_target_does_not_delay_other_probes(tmp_path: Path) -> None:

    async def scenario() -> list[ProbeResult]:
        async with Target(fake_servers.echo) as good, Target(fake_servers.echo) as bad:
            await bad.set_mode(SILENT)
            kinds = {"good": echo_client(good), "bad": echo_client(bad)}
            async with run_probes(tmp_path / "record", kinds, timeout=1.5) as probe_run:
                await probe_run.until(lambda: [result for result in probe_run.results("bad") if result.session])
            return probe_run.results()

    results = run_punctually(scenario())
    first_end = min(result.at for result in results if result.probe == "bad")
    before = [result for result in results if result.at < first_end]
    assert len(before) > 30, "of two series, of about fifty each"
    first_sent = min(result.sent for result in results if result.probe == "bad")
    assert {result.session for result in before if result.sent > first_sent + 0.1} == {False, True}
    assert {result.outcome for result in before} == {OK}
    assert {result.outcome for result in results if result.probe == "bad"} == {FAILED}


def test_slow_target_does_not_delay_its_own_requests(tmp_path: Path) -> None:

    async def respond_slowly(mode: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        line = await reader.readuntil(b"\n")
        await asyncio.sleep(0.5)
        writer.write(line)
        await reader.read()

    async def scenario() -> list[ProbeResult]:
        async with (
            Target(respond_slowly) as slow,
            run_probes(tmp_path / "record", {"p": echo_client(slow)}, session=False) as probe_run,
        ):
            await probe_run.wait_for_outcome(OK, 20)
        return probe_run.results()

    results = asyncio.run(scenario())
    assert [result.number for result in results] == list(range(len(results)))
    assert all(result.at - result.due >= 0.5 for result in results)
    assert len([result for result in results if result.sent < results[0].at]) >= 8, (
        "nearly all scheduled requests were sent"
    )


def test_stalled_loop_sends_all_overdue_requests(tmp_path: Path) -> None:

    async def scenario() -> list[ProbeResult]:
        async with (
            Target(fake_servers.echo) as target,
            run_probes(tmp_path / "record", {"p": echo_client(target)}, session=False) as probe_run,
        ):
            await probe_run.wait_for_outcome(OK)
            time.sleep(0.5)  # noqa: ASYNC251 - blocks the loop on purpose
            await probe_run.wait_for_outcome(OK)
        return probe_run.results()

    results = asyncio.run(scenario())
    assert [result.number for result in results] == list(range(len(results)))
    assert max(result.sent - result.due for result in results) > 0.4
    assert all(abs(result.due - results[0].due - result.number * 0.03) < 1e-4 for result in results)


def test_closing_idle_http_connection_fails_no_request(tmp_path: Path) -> None:
    """Real HTTP clients reconnect silently too."""

    async def once(mode: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
        await writer.drain()

    async def scenario() -> list[ProbeResult]:
        async with (
            Target(once) as target,
            run_probes(tmp_path / "record", {"p": http_client(target)}) as probe_run,
        ):
            await probe_run.wait_for_outcome(OK, 10)
        return probe_run.results()

    assert {result.outcome for result in asyncio.run(scenario())} == {OK}


def test_connection_close_header_is_honored(tmp_path: Path) -> None:

    async def announcing(mode: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 0\r\n\r\n")
        await reader.read()  # wait for the client to close

    async def scenario() -> list[ProbeResult]:
        async with (
            Target(announcing) as target,
            run_probes(tmp_path / "record", {"p": http_client(target)}) as probe_run,
        ):
            await probe_run.wait_for_outcome(OK, 10)
        return probe_run.results()

    assert {result.outcome for result in asyncio.run(scenario())} == {OK}


def test_closing_database_session_fails_one_request(tmp_path: Path) -> None:

    async def scenario() -> list[ProbeResult]:
        async with (
            Target(fake_servers.postgresql) as target,
            run_probes(tmp_path / "record", {"p": write_client(target)}, every=0.2) as probe_run,
        ):
            await probe_run.wait_for_outcome(OK)
            await target.stop()
            await target.start()
            await probe_run.wait_for_outcome(OK)
        return probe_run.results(session=True)

    results = asyncio.run(scenario())
    assert [result.message for result in results if result.outcome != OK] == ["session ended"]


def test_late_response_is_not_matched_to_next_request(tmp_path: Path) -> None:
    """The server responds to a request only when the next one arrives, so any success is a mismatch."""
    received: list[bytes] = []

    async def one_behind(mode: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        previous = b""
        while line := await reader.readline():
            received.append(line)
            writer.write(previous)
            previous = line

    async def scenario() -> list[ProbeResult]:
        async with (
            Target(one_behind) as target,
            run_probes(tmp_path / "record", {"p": echo_client(target)}, timeout=TIMEOUT) as probe_run,
        ):
            await probe_run.until(lambda: received and len(probe_run.results(session=True)) >= 4)
        return probe_run.results(session=True)

    assert {(result.outcome, result.message) for result in asyncio.run(scenario())} == {(FAILED, "timeout")}


def test_row_numbers_are_unique_and_contiguous_across_series(tmp_path: Path) -> None:

    async def scenario() -> list[ProbeResult]:
        async with (
            Target(fake_servers.postgresql) as first,
            Target(fake_servers.postgresql) as second,
            run_probes(
                tmp_path / "record",
                {"a": write_client(first), "page": echo_client(first), "b": write_client(second)},
                timeout=TIMEOUT,
            ) as probe_run,
        ):
            await probe_run.until(lambda: len(probe_run.results("b")) > 20)
        return probe_run.results()

    results = asyncio.run(scenario())
    rows = [result.row for result in results if result.row is not None]
    assert len(rows) == len(set(rows))
    assert {result.probe for result in results if result.row is None} == {"page"}
    busy = [
        entry
        for entry in read_record(tmp_path / "record")
        if isinstance(entry, SkippedRequest) and entry.probe != "page"
    ]
    skipped = [4 * request.number + (1 if request.probe == "a" else 3) for request in busy]
    assert sorted([*rows, *skipped])[:40] == list(range(40))
