"""A stand-in for the node plugin of Hetzner's CSI driver. It bind-mounts a directory instead of a block device.

Field numbers are those of csi.proto (CSI 1.x) and of k8s.io/kubelet, pkg/apis/pluginregistration/v1/api.proto.
"""

import socketserver
import subprocess
import sys
from importlib import import_module
from pathlib import Path

DRIVER = b"csi.hetzner.cloud"
SOCKET = Path("/registry/csi-stand-in.sock")
PUBLISH = 'mkdir -p "$2" && { mountpoint -q "$2" || mount --bind -o "$3" "/var/lib/csi-stand-in/$1" "$2"; }'
UNPUBLISH = '{ ! mountpoint -q "$1" || umount "$1"; } && rm -df "$1"'


# Field numbers of the requests in csi.proto.
VOLUME_ID = 1
PUBLISH_TARGET_PATH = 4
PUBLISH_READ_ONLY = 6
UNPUBLISH_TARGET_PATH = 2


def field(number: int, value: bytes) -> bytes:
    """Encode a protobuf field of less than 128 bytes."""
    return bytes([number << 3 | 2, len(value)]) + value


def decode(message: bytes) -> dict[int, bytes]:
    """Return the top-level protobuf fields by number. Integers are returned as decimal digits."""
    stream = iter(message)
    fields = {}
    for tag in stream:
        number = 0
        for position, byte in enumerate(stream):
            number |= (byte & 127) << 7 * position
            if byte < 128:
                break

        number_is_length = tag & 7 == 2
        if number_is_length:
            fields[tag >> 3] = bytes(next(stream) for _ in range(number))
        else:
            fields[tag >> 3] = b"%d" % number
    return fields


def run_on_node(script: str, *arguments: bytes) -> None:
    subprocess.run(["nsenter", "-t", "1", "-m", "sh", "-c", script, "sh", *arguments], check=True)


def call(method: bytes, request: dict[int, bytes]) -> bytes:
    node, location = (argument.encode() for argument in sys.argv[1:])
    match method:
        case b"GetInfo":
            return field(1, b"CSIPlugin") + field(2, DRIVER) + field(4, b"1.0.0")
        case b"NodeGetInfo":
            return field(1, node) + field(3, field(1, field(1, DRIVER + b"/location") + field(2, location)))
        case b"NodePublishVolume":
            mode = b"ro" if PUBLISH_READ_ONLY in request else b"rw"
            run_on_node(PUBLISH, request[VOLUME_ID], request[PUBLISH_TARGET_PATH], mode)
        case b"NodeUnpublishVolume":
            run_on_node(UNPUBLISH, request[UNPUBLISH_TARGET_PATH])
    return b""


class GrpcHandler(socketserver.BaseRequestHandler):
    """Answers unary calls. A failure closes the connection, and the kubelet retries."""

    def handle(self) -> None:
        config = import_module("h2.config").H2Configuration(client_side=False)  # h2 exists only in the image
        connection = import_module("h2.connection").H2Connection(config)
        connection.initiate_connection()

        method = b""
        body = b""
        while data := self.request.recv(65536):
            for event in connection.receive_data(data):
                match type(event).__name__:
                    case "RequestReceived":
                        _service, _, method = dict(event.headers)[b":path"].rpartition(b"/")
                        body = b""
                    case "DataReceived":
                        body += event.data
                    case "StreamEnded":
                        reply = call(method, decode(body[5:]))
                        stream = event.stream_id
                        connection.send_headers(stream, [(":status", "200"), ("content-type", "application/grpc")])
                        connection.send_data(stream, len(reply).to_bytes(5, "big") + reply)
                        connection.send_headers(stream, [("grpc-status", "0")], end_stream=True)

            self.request.sendall(connection.data_to_send())


if __name__ == "__main__":
    SOCKET.unlink(missing_ok=True)
    socketserver.ThreadingUnixStreamServer(str(SOCKET), GrpcHandler).serve_forever()
