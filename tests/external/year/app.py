"""The web application of one machine. Every worker makes the same call of `start`."""

import json
import os
from dataclasses import asdict

import raftmap

MEMBERS = {int(id): address for id, address in json.loads(os.environ["MEMBERS"]).items()}
ID = int(os.environ["MEMBER_ID"])
m = raftmap.start("data", id=ID, members=MEMBERS, identity="secret", allow_ephemeral_storage=True)

ROUTES = {
    "count": lambda _: m.incr("hits"),
    "total": lambda _: m["hits"],
    "ready": lambda seconds: m.wait_ready(float(seconds)),
    "readiness": lambda _: str(m.readiness()),
    "status": lambda _: asdict(m.status()),
    "metrics": lambda _: m.metrics(),
    "remove": lambda id: m.remove_member(int(id)),
}


def app(environ, start_response):
    try:
        code, result = "200 OK", ROUTES[environ["PATH_INFO"][1:]](environ["QUERY_STRING"])
    except raftmap.Error as error:
        code, result = "503 Service Unavailable", repr(error)

    body = json.dumps(result).encode()
    start_response(code, [("Content-Length", str(len(body)))])
    return [body]
