# ask PROTOCOL ADDRESS PORT COUNT: one line per answer: "<count> <answer>". An error is reported by its name.
# all PORT ADDRESS...: one request per protocol and address: "<protocol> <address> <answer>".
# same PROTOCOL SOURCE-PORT PORT ADDRESS...: flows that differ only in their destination, all open at once; each sends twice.
# mtu ADDRESS PORT: sends datagrams of 1480 bytes (with headers) that must not be fragmented until the path's MTU is learnt, and prints it.
# segment ADDRESS PORT: the largest segment that a TCP connection sends.
# hold ADDRESS PORT COUNT: COUNT flows of each protocol stay open; each line of input sends once on all of them and prints
# "<protocol> <answer>=<count>", joined by commas.
# A first argument --may-drop shortens the timeout, for traffic that may get no reply.
import collections, socket, sys, time

KINDS = {"tcp": socket.SOCK_STREAM, "udp": socket.SOCK_DGRAM}
MAY_DROP = sys.argv[1] == "--may-drop"


def flow(protocol, address, port, source=0):
    v6 = ":" in address
    s = socket.socket(socket.AF_INET6 if v6 else socket.AF_INET, KINDS[protocol])
    s.settimeout(3 if MAY_DROP else 60)
    if source:
        # Only with a fixed port: with SO_REUSEADDR, two sockets may get the same ephemeral port.
        s.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        s.bind(("::" if v6 else "", source))
    s.connect((address, int(port)))
    return s


def ask(s):
    try:
        s.send(b"x")
        return s.recv(99).decode() or "closed"
    except OSError as e:
        return type(e).__name__


def once(protocol, address, port):
    try:
        with flow(protocol, address, port) as s:
            return ask(s)
    except OSError as e:
        return type(e).__name__


mode, *args = sys.argv[2 if MAY_DROP else 1 :]
if mode == "ask":
    protocol, address, port, count = args
    answers = collections.Counter(once(protocol, address, port) for _ in range(int(count)))
    for answer, n in answers.items():
        print(n, answer)
elif mode == "all":
    for address in args[1:]:
        for protocol in KINDS:
            print(protocol, address, once(protocol, address, args[0]))
elif mode == "same":
    protocol, source, port = args[:3]
    flows = [flow(protocol, address, port, int(source)) for address in args[3:]]
    for s in flows + flows:
        print(ask(s))
elif mode == "mtu":
    v6 = ":" in args[0]
    s = flow("udp", *args)
    level, discover, mtu = (41, 23, 24) if v6 else (0, 10, 14)
    s.setsockopt(level, discover, 2)
    wire = s.getsockopt(level, mtu)
    for _ in range(600):
        try:
            s.send(b"x" * (1432 if v6 else 1452))
        except OSError:
            pass
        if s.getsockopt(level, mtu) != wire:
            break
        time.sleep(0.1)
    print(s.getsockopt(level, mtu))
elif mode == "segment":
    with flow("tcp", *args) as s:
        ask(s)
        print(s.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG))
else:
    address, port, count = args
    flows = [(p, flow(p, address, port)) for p in KINDS for _ in range(int(count))]
    for _ in sys.stdin:
        said = collections.Counter(p + " " + ask(s).split()[0] for p, s in flows)
        print(",".join("%s=%d" % item for item in sorted(said.items())), flush=True)
