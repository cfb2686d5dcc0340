"""Pod exec over WebSocket, against a scripted server on loopback and against the lab."""

from __future__ import annotations

import json
import os
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlsplit

import pytest
from websockets.datastructures import Headers
from websockets.exceptions import ConnectionClosed
from websockets.http11 import Request, Response
from websockets.sync.server import Server, ServerConnection, serve

from drkit.cluster.kube import client, kubeconfig
from drkit.cluster.kube.api import KubeClient, PodProcess
from drkit.cluster.kube.pod_exec import PROTOCOLS, execute, parse_exec_status
from drkit.cluster.kube.transport import ApiEndpoint
from drkit.cluster.sql.session import indicates_server_loss
from drkit.common.errors import KubeRefused, KubeUnreachable, PodProgramFailed, SourceFailed, SourceInterrupted
from tests.support.lab.cluster_queries import get_object
from tests.support.waiting import until

SUCCESS = b'\x03{"metadata":{},"status":"Success"}'
FAILURE = {
    "status": "Failure",
    "message": "command terminated with non-zero exit code",
    "reason": "NonZeroExitCode",
    "details": {"causes": [{"reason": "ExitCode", "message": "3"}]},
}
MEGABYTE = 1024 * 1024


@contextmanager
def serving(respond: Callable[[ServerConnection, bytes], None], **options: Any) -> Iterator[ApiEndpoint]:
    """Run an API server that handles each exec by calling ``behave`` with the end marker."""

    def handle(connection: ServerConnection) -> None:
        assert connection.request is not None
        command = parse_qs(urlsplit(connection.request.path).query)["command"]
        respond(connection, command[4].encode() if command[0] == "sh" else b"")

    server: Server = serve(handle, "127.0.0.1", 0, **{"subprotocols": PROTOCOLS, "compression": None, **options})
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    try:
        yield ApiEndpoint("127.0.0.1", server.socket.getsockname()[1], "", None, "127.0.0.1", {"Authorization": "x"})
    finally:
        server.shutdown()
        thread.join()


def read(running: PodProcess) -> bytes:
    blocks = []
    while block := os.read(running.fileno(), MEGABYTE):
        blocks.append(block)
    return b"".join(blocks)


def outcome(respond: Callable[[ServerConnection, bytes], None], **options: Any) -> str:
    """Return the error message of ``finish``, or an empty string on success."""
    with (
        serving(respond, **options) as endpoint,
        execute(endpoint, "space", "pod", "container", ["program"]) as running,
    ):
        read(running)
        try:
            running.finish()
        except SourceFailed as error:
            return error.message
    return ""


def wait_for_disconnect(connection: ServerConnection) -> None:
    with suppress(ConnectionClosed):
        connection.recv()


def test_output_is_complete_after_end_marker_and_status() -> None:
    sent = bytes(range(256)) * 1000

    def respond(connection: ServerConnection, marker: bytes) -> None:
        payload = sent + marker
        for begin in range(0, len(payload), 777):
            connection.send(b"\x01" + payload[begin : begin + 777])
        connection.send(SUCCESS)

    with serving(respond) as endpoint, execute(endpoint, "space", "pod", "container", ["program"]) as running:
        assert read(running) == sent
        running.finish()


@pytest.mark.parametrize(
    ("messages", "expected"),
    [
        ([b"\x01output", "MARKER"], "never arrived"),
        ([b"\x01output", SUCCESS], "truncated"),
        ([b"\x01output", b"\x03" + json.dumps(FAILURE).encode()], "ended with status 3"),
        (["MARKER", b"\x03{garbage"], "exit status is malformed"),
        (["MARKER", b"\x03[]"], "exit status is malformed"),
        (["MARKER", b"\x09what", SUCCESS], "channel 9"),
        (["MARKER", b"\x03" + b"x" * 70_000, SUCCESS], "channel 3"),
        (["MARKER", "text", SUCCESS], "an invalid message"),
        (["MARKER", b"", SUCCESS], "an invalid message"),
        (["MARKER", b"\x01" + b"x" * 2 * MEGABYTE, SUCCESS], "connection was lost"),
    ],
)
def test_incomplete_or_malformed_output_fails_the_source(messages: list[str | bytes], expected: str) -> None:

    def respond(connection: ServerConnection, marker: bytes) -> None:
        for message in messages:
            connection.send(b"\x01" + marker if message == "MARKER" else message)

    assert expected in outcome(respond)


def test_truncated_output_of_a_successful_program_is_retryable() -> None:

    def respond(connection: ServerConnection, _: bytes) -> None:
        connection.send(b"\x01output")
        connection.send(SUCCESS)

    with serving(respond) as endpoint, execute(endpoint, "space", "pod", "container", ["program"]) as running:
        read(running)
        with pytest.raises(SourceInterrupted, match="truncated"):
            running.finish()


def test_dropped_connection_fails_the_source() -> None:

    def respond(connection: ServerConnection, _: bytes) -> None:
        connection.send(b"\x01half")
        connection.socket.close()

    message = outcome(respond)
    assert "the connection was lost" in message
    assert indicates_server_loss(message)


def test_error_includes_stderr() -> None:

    def respond(connection: ServerConnection, _: bytes) -> None:
        connection.send(b"\x02it is full\n")
        connection.send(b"\x03" + json.dumps(FAILURE).encode())

    assert outcome(respond).endswith("it is full")


def test_output_about_a_failure_is_separate_from_its_summary() -> None:
    """Command sources hide this output. It includes the further lines of the container runtime's reason."""

    def respond(connection: ServerConnection, _: bytes) -> None:
        connection.send(b"\x02a row\n")
        connection.send(b"\x03" + json.dumps({"status": "Failure", "message": "no start\nan argument"}).encode())

    with serving(respond) as endpoint, execute(endpoint, "space", "pod", "container", ["program"]) as running:
        read(running)
        with pytest.raises(PodProgramFailed) as failure:
            running.finish()

    assert failure.value.summary.endswith("no start")
    assert failure.value.output == "an argument\na row"


def test_slow_reader_applies_backpressure() -> None:
    passed = [0]

    def respond(connection: ServerConnection, marker: bytes) -> None:
        for _ in range(100):
            connection.send(b"\x01" + bytes(MEGABYTE // 2))
            passed[0] += 1
        connection.send(b"\x01" + marker)
        connection.send(SUCCESS)

    with serving(respond) as endpoint, execute(endpoint, "space", "pod", "container", ["program"]) as running:
        before = -1
        while before != passed[0]:  # wait until the server blocks
            before = passed[0]
            time.sleep(0.3)
        assert passed[0] < 60
        assert len(read(running)) == 50 * MEGABYTE
        running.finish()


def test_stdin_is_sent_and_closed() -> None:
    """Protocol version 5 can signal the end of input."""

    def respond(connection: ServerConnection, _: bytes) -> None:
        while (message := connection.recv()) != b"\xff\x00":
            assert isinstance(message, bytes)
            connection.send(b"\x01" + message[1:])
        connection.send(SUCCESS)

    with serving(respond) as endpoint, execute(endpoint, "s", "p", "c", ["program"], stdin=True) as running:
        running.write(b"x" * 100_000)
        running.close_stdin()
        assert read(running) == b"x" * 100_000
        running.finish()


def test_closing_stdin_fails_with_protocol_version_4() -> None:
    """Version 4 cannot signal the end of input, so the program would wait forever."""
    with (
        serving(lambda connection, _: connection.send(SUCCESS), subprotocols=PROTOCOLS[1:]) as endpoint,
        execute(endpoint, "s", "p", "c", ["program"], stdin=True) as running,
        pytest.raises(SourceFailed, match=r"does not support closing stdin"),
    ):
        running.close_stdin()


@pytest.mark.parametrize(("status", "hint"), [(401, "ServiceAccount"), (403, "rbac-databases.yaml")])
def test_refusal_includes_status_message_and_hint(status: int, hint: str) -> None:

    def refuse(_: ServerConnection, __: Request) -> Response:
        return Response(status, "", Headers(), b'{"message": "you may not"}')

    with serving(lambda *_: None, process_request=refuse) as endpoint:
        with (
            pytest.raises(KubeRefused, match=r"you may not") as refused,
            execute(endpoint, "s", "p", "c", ["program"]),
        ):
            pass
        assert refused.value.status == status
        assert hint in refused.value.hint


def test_busy_api_is_retried_a_limited_number_of_times() -> None:
    statuses = [503, 429]

    def refuse(_: ServerConnection, __: Request) -> Response | None:
        return Response(statuses.pop(0), "", Headers(), b"") if statuses else None

    def respond(connection: ServerConnection, marker: bytes) -> None:
        connection.send(b"\x01" + marker)
        connection.send(SUCCESS)

    assert outcome(respond, process_request=refuse) == ""
    statuses = [503] * 3
    with pytest.raises(KubeRefused):
        outcome(respond, process_request=refuse)
    assert not statuses


def test_closed_port_is_reported_as_unreachable() -> None:
    with serving(lambda *_: None) as endpoint:
        pass
    with pytest.raises(KubeUnreachable), execute(endpoint, "s", "p", "c", ["program"]):
        pass


@pytest.mark.parametrize("linger", [b"\0" * 8, b"\1" + b"\0" * 7], ids=["closed", "reset"])
def test_disconnect_during_the_handshake_is_retried(linger: bytes) -> None:
    attempts = 0
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def hang_up() -> None:
            nonlocal attempts
            with suppress(OSError):  # the listening socket was closed: the test is over
                while True:
                    connection, _ = listener.accept()
                    attempts += 1
                    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
                    connection.close()

        threading.Thread(target=hang_up, daemon=True).start()
        endpoint = ApiEndpoint("127.0.0.1", listener.getsockname()[1], "", None, "127.0.0.1", {})
        with pytest.raises(KubeUnreachable), execute(endpoint, "s", "p", "c", ["program"]):
            pytest.fail("the command must not start")
        listener.shutdown(socket.SHUT_RDWR)
    assert attempts > 1


def test_abort_from_another_thread_unblocks_a_reader() -> None:
    with (
        serving(lambda connection, _: wait_for_disconnect(connection)) as endpoint,
        execute(endpoint, "s", "p", "c", ["program"]) as running,
    ):
        threading.Timer(0.2, running.abort).start()
        assert read(running) == b""
        with pytest.raises(SourceFailed, match="the connection was lost"):
            running.finish()


def test_abort_from_another_thread_unblocks_a_writer() -> None:
    finished = threading.Event()

    def stalled(_: ServerConnection, __: bytes) -> None:
        finished.wait()

    with (
        serving(stalled, close_timeout=0.1) as endpoint,
        execute(endpoint, "s", "p", "c", ["program"], stdin=True) as running,
    ):
        threading.Timer(0.5, running.abort).start()
        with pytest.raises(SourceFailed, match="the connection was lost"):
            running.write(bytes(64 * MEGABYTE))
        finished.set()


def test_only_an_explicit_success_status_counts_as_success() -> None:
    assert not parse_exec_status(b'{"status": "Success"}').error
    assert parse_exec_status(b"").error
    assert "no such container" in parse_exec_status(b'{"status": "Failure", "message": "no such container"}').error
    assert parse_exec_status(b'{"status": "Failure", "details": {"causes": [7]}}').error


KUBELET = 'error sending request: Post "https://10.0.0.3:10250/exec/postgres/main-db-1/postgres?command=sh": '
UPGRADE = "unable to upgrade connection: "
RUNTIME = "error executing command in container: failed to exec in container: failed to start exec"


@pytest.mark.parametrize(
    ("message", "transient"),
    [
        (f"{KUBELET}dial tcp 10.0.0.3:10250: connect: no route to host", True),
        (f"{KUBELET}dial tcp 10.0.0.3:10250: connect: connection refused", True),
        (f"{UPGRADE}pod does not exist", True),
        (f'{UPGRADE}container not found ("postgres")', True),
        ("error dialing backend: dial tcp 10.0.0.3:10250: i/o timeout", True),
        (f"{UPGRADE}Forbidden (user=kube-apiserver, verb=create, resource=nodes, subresource=proxy)", False),
        (f'{RUNTIME}: OCI runtime exec failed: exec: "sh": executable file not found in $PATH: unknown', False),
    ],
)
def test_errors_of_a_booting_node_are_transient(message: str, transient: bool) -> None:
    failure = {"status": "Failure", "reason": "InternalError", "message": f"Internal error occurred: {message}"}
    status = parse_exec_status(json.dumps(failure).encode())
    assert status.transient is transient
    assert "command=" not in status.error
    assert not parse_exec_status(json.dumps({**FAILURE, "message": message}).encode()).transient


@pytest.mark.parametrize(
    ("messages", "transient"),
    [
        ([b"\x01output"], True),
        (["CUT"], True),
        ([b"\x01output", SUCCESS], True),
        ([b"\x01output", b"\x03" + json.dumps(FAILURE).encode()], False),
        (["MARKER", b"\x03[]"], False),
        (["MARKER", b"\x09what", SUCCESS], False),
    ],
)
def test_lost_output_is_transient_but_program_and_protocol_errors_are_not(
    messages: list[str | bytes], transient: bool
) -> None:

    def respond(connection: ServerConnection, marker: bytes) -> None:
        for message in messages:
            if message == "CUT":
                connection.socket.close()
            else:
                connection.send(b"\x01" + marker if message == "MARKER" else message)

    with serving(respond) as endpoint, execute(endpoint, "space", "pod", "container", ["program"]) as running:
        read(running)
        with pytest.raises(SourceFailed) as failed:
            running.finish()
    assert failed.value.transient is transient


Lab = dict[str, Any]
NAMESPACE = "postgres"


@pytest.fixture(scope="module")
def kube(workload: Lab) -> KubeClient:
    """Connect to the lab's API."""
    return client.connect(kubeconfig.load_kubeconfig(Path(workload["kubeconfig"])))


@pytest.fixture(scope="module")
def pod(workload: Lab) -> str:
    """Return the name of a pod that has a shell."""
    cluster = get_object(workload, "clusters.postgresql.cnpg.io", "main-db", NAMESPACE)
    assert cluster is not None
    return str(cluster["status"]["currentPrimary"])


def run_in_pod(kube: KubeClient, pod: str, *argv: str) -> bytes:
    """Run a program that must succeed, and return its output."""
    with kube.execute(NAMESPACE, pod, "postgres", argv) as running:
        output = read(running)
        running.finish()
    return output


def pod_processes(kube: KubeClient, pod: str) -> list[str]:
    """Return the command lines of the pod's processes."""
    script = "for entry in /proc/[0-9]*; do tr '\\0' ' ' <$entry/cmdline; echo; done 2>/dev/null; true"
    return run_in_pod(kube, pod, "sh", "-c", script).decode(errors="replace").splitlines()


@pytest.mark.hours
@pytest.mark.docker
def test_arguments_and_output_are_binary_safe(kube: KubeClient, pod: str) -> None:
    assert run_in_pod(kube, pod, "printf", "%s|", "a b", "", "€\n'\"\\$x;*") == "a b||€\n'\"\\$x;*|".encode()
    assert run_in_pod(
        kube, pod, "sh", "-c", "for i in 0 1 2 3 4 5 6 7; do head -c 4194304 /dev/zero | tr '\\0' '\\377'; done"
    ) == (b"\xff" * 32 * MEGABYTE)


@pytest.mark.hours
@pytest.mark.docker
def test_program_failures_in_a_pod_are_reported(kube: KubeClient, pod: str) -> None:
    with pytest.raises(SourceFailed, match=r"status 3\nfull"):
        # Output written just before the exit is sometimes lost (see ``PodExecution.finish``).
        run_in_pod(kube, pod, "sh", "-c", "echo output; echo full >&2; sleep 1; exit 3")
    with pytest.raises(SourceFailed, match="status 137"):
        run_in_pod(kube, pod, "sh", "-c", "kill -9 $$")
    with pytest.raises(SourceFailed, match="status 127"):
        run_in_pod(kube, pod, "no-such-program")
    with pytest.raises(KubeRefused, match="not found"):
        run_in_pod(kube, "no-such-pod", "true")


@pytest.mark.hours
@pytest.mark.docker
def test_program_in_a_pod_sees_the_end_of_stdin(kube: KubeClient, pod: str) -> None:
    sent = os.urandom(300_000)
    with kube.execute(NAMESPACE, pod, "postgres", ["cat"], stdin=True) as running:

        def feed() -> None:
            running.write(sent)
            running.close_stdin()

        feeder = threading.Thread(target=feed)
        feeder.start()
        assert read(running) == sent
        feeder.join()
        running.finish()


@pytest.mark.hours
@pytest.mark.docker
def test_leaving_the_context_stops_the_program_in_the_pod(kube: KubeClient, pod: str) -> None:
    with kube.execute(NAMESPACE, pod, "postgres", ["sleep", "98765"]):
        until(lambda: any("sleep 98765" in line for line in pod_processes(kube, pod)), 30, 0.2)
    until(lambda: not any("98765" in line for line in pod_processes(kube, pod)), 30, 0.2)
