"""The demo's client. It requests a page from each named server every two seconds."""

import contextlib
import sys
import time
from urllib.request import urlopen

while True:
    for server in sys.argv[1:]:
        with contextlib.suppress(OSError), urlopen(f"http://{server}/", timeout=2) as response:
            response.read()
    time.sleep(2)
