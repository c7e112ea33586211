"""The launcher of nginx as a gRPC proxy. It adds no header by which a server could recognise it."""

import socket
from contextlib import suppress

from testbed import Process, free_port, own_host

from stock import tools

CONFIG = """
daemon off;
master_process off;
# Without workers it has no effect, but the default group may not exist.
user root;
pid pid;
error_log stderr;
events {{}}
http {{
    access_log off;
    client_body_temp_path temp;
    fastcgi_temp_path temp;
    proxy_temp_path temp;
    scgi_temp_path temp;
    uwsgi_temp_path temp;
    upstream kvkeep {{
        {servers}
        keepalive 8;
        # Versions differ in their default, and in how to turn keepalive off.
        keepalive_requests {calls_per_connection};
    }}
    server {{
        listen {address} http2;
        client_max_body_size 0;
        location / {{
            grpc_pass grpc://kvkeep;
        }}
    }}
}}
"""


class Nginx(Process):
    def __init__(self, upstreams: list[str], keepalive: bool) -> None:
        super().__init__(tools.nginx(), "-e", "stderr", "-c", "nginx.conf")
        self.flags += ["-p", self.log_file.parent]
        self._listen = (own_host(), free_port())
        self.address = "{}:{}".format(*self._listen)
        # By default, nginx would avoid a restarted node for 10 s.
        servers = " ".join(f"server {upstream} max_fails=0;" for upstream in upstreams)
        config = CONFIG.format(servers=servers, calls_per_connection=1000 if keepalive else 1, address=self.address)
        self.log_file.with_name("nginx.conf").write_text(config)

    def is_ready(self) -> bool:
        with suppress(OSError), socket.create_connection(self._listen):
            return True
        return False
