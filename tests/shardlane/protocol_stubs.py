"""Servers that implement enough of a protocol for the real clients of ``peers_clients.py``."""

import socket
import struct
from io import BytesIO

import paramiko
from cassandra.protocol import write_stringmultimap
from pika.frame import Method, decode_frame
from pika.spec import FRAME_BODY, FRAME_MAX_SIZE, FRAME_METHOD, Basic, Channel, Confirm, Connection

from tests.shardlane.sink_errors import FRAME_TOO_LARGE


def hang_up(peer, greeting=b""):
    """End the connection without a reset, which unread data would cause."""
    peer.sendall(greeting)
    peer.shutdown(socket.SHUT_WR)
    while peer.recv(65_536):
        pass


AMQP_REPLIES = {
    Connection.StartOk: Connection.Tune(frame_max=FRAME_MAX_SIZE),
    Connection.Open: Connection.OpenOk(),
    Connection.Close: Connection.CloseOk(),
    Channel.Open: Channel.OpenOk(),
    Channel.Close: Channel.CloseOk(),
    Confirm.Select: Confirm.SelectOk(),
}


def serve_amqp(peer):
    """Confirm each body. Reject oversized frames and the exchanges ``missing`` and ``shutdown``."""

    def send(channel, method):
        peer.sendall(Method(channel, method).marshal())

    with peer.makefile("rb") as requests:
        requests.read(8)
        capabilities = {"publisher_confirms": True, "basic.nack": True}
        send(0, Connection.Start(server_properties={"capabilities": capabilities}))
        while header := requests.read(7):
            kind, channel, size = struct.unpack(">BHI", header)
            frame = header + requests.read(size + 1)
            method = decode_frame(frame)[1].method if kind == FRAME_METHOD else None
            exchange = method.exchange if isinstance(method, Basic.Publish) else None
            if size > FRAME_MAX_SIZE:
                send(0, Connection.Close(501, FRAME_TOO_LARGE, 0, 0))
            elif exchange == "shutdown":
                send(0, Connection.Close(320, "CONNECTION_FORCED", 0, 0))
            elif exchange == "missing":
                send(channel, Channel.Close(404, "NOT_FOUND", 0, 0))
            elif kind == FRAME_BODY:
                send(channel, Basic.Ack(multiple=True))
            elif type(method) in AMQP_REPLIES:
                send(channel, AMQP_REPLIES[type(method)])


ERROR, READY, OPTIONS, SUPPORTED, QUERY, RESULT = 0, 2, 5, 6, 7, 8


def serve_cassandra(peer, server_error=""):
    """Return an empty result for every statement except ``hang`` and ``shutdown``.

    A statement with a nested map fails with ``server_error``.
    """
    supported, header = BytesIO(), struct.Struct(">2sHBI")
    write_stringmultimap(supported, {"CQL_VERSION": ["3.4.5"], "COMPRESSION": []})
    replies = {OPTIONS: (SUPPORTED, supported.getvalue()), QUERY: (RESULT, struct.pack(">I", 1))}
    with peer.makefile("rb") as requests:
        while start := requests.read(header.size):
            _, stream, opcode, size = header.unpack(start)
            request = requests.read(size)
            if b"shutdown" in request:
                return
            if b"hang" not in request:
                opcode, reply = replies.get(opcode, (READY, b""))
                if b": {" in request:
                    opcode = ERROR
                    reply = struct.pack(">IH", 0, len(server_error)) + server_error.encode()
                peer.sendall(header.pack(b"\x84\0", stream, opcode, len(reply)) + reply)


def serve_sftp(peer):
    """Report every file as missing, and close the connection for the path ``shutdown``."""

    class Login(paramiko.ServerInterface):
        def check_auth_password(self, *_):
            return paramiko.AUTH_SUCCESSFUL

        def check_channel_request(self, *_):
            return paramiko.OPEN_SUCCEEDED

    class Files(paramiko.SFTPServerInterface):
        def stat(self, path):
            if path == "shutdown":
                peer.shutdown(socket.SHUT_RDWR)
            return paramiko.SFTP_NO_SUCH_FILE

    with paramiko.Transport(peer) as transport:
        transport.add_server_key(paramiko.ECDSAKey.generate())
        transport.set_subsystem_handler("sftp", paramiko.SFTPServer, Files)
        transport.start_server(server=Login())
        transport.join()
