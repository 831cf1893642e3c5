import os
import socket
import sys

import pytest

from p2pdiloco_bootstrap.libp2p.traffic.tcp_meter import TcpMeter

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has the counters")


@pytest.mark.parametrize(("source", "is_counted"), [("127.0.0.1", False), ("127.0.0.2", True)])
def test_a_port_is_ignored_for_good_but_only_at_our_own_address(
    source: str, is_counted: bool
) -> None:
    meter = TcpMeter(os.getpid())
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname(), source_address=(source, 0)) as near,
        server.accept()[0] as far,
    ):
        meter.read([server.getsockname()[1]])
        near.sendall(bytes(30_000))
        far.recv(30_000, socket.MSG_WAITALL)
        assert (meter.read().sent_bytes >= 30_000) == is_counted
