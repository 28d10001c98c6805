"""Writes steadily to etcd and Redis Cluster, and counts etcd's members.

Each line of /journal/events has a time, a subject and a result,
such as `12:00:00 redis-2 ok KEY` or `12:00:00 etcd failed REASON`.
Every request has a new connection, so it also tests DNS and the policies.
"""
import base64
import http.client
import json
import os
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor, as_completed

PAUSE = 0.2
TIMEOUT = 5
# How long a write to etcd is retried. An election takes a few seconds,
# and so does the removal of a dead backend from the virtual IP.
ELECTION = 10

journal = os.open("/journal/events", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
probes = ThreadPoolExecutor(64)


def record(subject, result, detail):
    os.write(journal, f"{time.strftime('%T')} {subject} {result} {detail}\n".encode())


def ask_etcd(host, method, path, body=None, timeout=TIMEOUT):
    connection = http.client.HTTPConnection(host, 2379, timeout=timeout)
    try:
        connection.request(method, path, body)
        response = connection.getresponse()
        text = response.read()
        if response.status != 200:
            raise OSError(text)
    finally:
        connection.close()


def write_etcd(key):
    body = json.dumps({"key": base64.b64encode(key.encode()).decode()})
    deadline = time.monotonic() + ELECTION
    while True:
        try:
            ask_etcd("etcd", "POST", "/v3/kv/put", body, timeout=2)
            return record("etcd", "ok", key)
        except (OSError, http.client.HTTPException) as error:
            if time.monotonic() > deadline:
                raise
            record("retry", "failed", repr(error))
            time.sleep(PAUSE)


def set_key(host, key):
    with socket.create_connection((host, 6379), TIMEOUT) as connection:
        connection.sendall(f"SET {key} 1\r\n".encode())
        return connection.makefile().readline().strip()


def write_redis(key):
    """Asks the virtual IP, and follows its redirection."""
    member = "redis"
    reply = set_key(member, key)
    if reply.startswith("-MOVED"):
        member = reply.split()[2].rpartition(":")[0]
        reply = set_key(member, key)
    if reply != "+OK":
        raise OSError(f"{member}: {reply}")
    record(member, "ok", key)


def count_members(_key):
    """Requires two members to respond. A member serves clients only after it has joined a quorum."""
    asked = [probes.submit(ask_etcd, f"etcd-{slot}", "GET", "/version") for slot in (1, 2, 3)]
    responses = 0
    for probe in as_completed(asked):
        if not probe.exception():
            responses += 1
        if responses == 2:
            return record("quorum", "ok", "-")
    raise OSError([probe.exception() for probe in asked])


def repeat(subject, action):
    while True:
        try:
            action(f"key-{time.time_ns()}")
        except Exception as error:
            record(subject, "failed", repr(error))
        time.sleep(PAUSE)


threading.Thread(target=repeat, args=("etcd", write_etcd)).start()
threading.Thread(target=repeat, args=("redis", write_redis)).start()
repeat("quorum", count_members)
