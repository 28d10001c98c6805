# Serves ports 80, 443 and 8000 of every local address, over TCP and UDP. An HTTP GET returns
# "<server's address> <client's address>", and other data is echoed. Prints "ready" when it listens,
# and "<server's address> <port> <client's address> <start of the data>" for each request.
import contextlib
import socket
import threading


def log(server, port, client, data):
    server, client = (address.removeprefix("::ffff:") for address in (server, client))
    print(f"{server} {port} {client} {data[:40]}\n", end="", flush=True)
    return f"{server} {client}\n".encode()


def serve_udp(s, port):
    while True:
        data, control, _, client = s.recvmsg(65535, 64)
        server = control[0][2][:16]
        log(socket.inet_ntop(socket.AF_INET6, server), port, client[0], data)
        source = socket.IPPROTO_IPV6, socket.IPV6_PKTINFO, server + bytes(4)
        with contextlib.suppress(OSError):
            s.sendmsg([data], [source], 0, client)


def serve_connection(c, client):
    with c, contextlib.suppress(OSError):
        while data := c.recv(65535):
            page = log(*c.getsockname()[:2], client[0], data)
            if data.startswith(b"GET "):
                c.sendall(b"HTTP/1.0 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(page), page))
                return
            c.sendall(data)


def serve_tcp(s):
    while True:
        threading.Thread(target=serve_connection, args=s.accept()).start()


for port in 80, 443, 8000:
    tcp = socket.create_server(("", port), family=socket.AF_INET6, dualstack_ipv6=True)
    udp = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
    udp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
    udp.bind(("::", port))
    threading.Thread(target=serve_tcp, args=(tcp,)).start()
    threading.Thread(target=serve_udp, args=(udp, port)).start()
print("ready", flush=True)
threading.Event().wait()
