"""Host names, IPv6 and NAT. Each case runs in network and mount namespaces of its own, which lead nowhere."""

import socket
import subprocess
import sys
from pathlib import Path

import pytest
from support import PATIENCE, Programs, command, path_in, status, wait_for

import raftmap

NAMESPACES = "unshare", "--map-root-user", "--net", "--mount"


def enter(hosts=""):
    Path("hosts").write_text(f"127.0.0.1 localhost\n{hosts}\n")
    subprocess.run("ip link set lo up && mount --bind hosts /etc/hosts", shell=True, check=True)
    raftmap.new_secret("secret")


def start(id, members, **options):
    options.update(identity="secret", timeout=PATIENCE, allow_ephemeral_storage=True)
    return raftmap.start(f"data/{id}", id=id, members=members, **options)


def serve(programs, id, *flags):
    place = "--dir", f"data/{id}", "--allow-ephemeral-storage"
    return programs.start(
        path_in("RAFTMAP"), "serve", "--id", str(id), *place, "--identity", "secret", *flags
    )


def a_member_behind_a_nat_follows_its_advice_and_begins_its_cluster():
    enter()
    members = {1: "192.0.2.1:7001"}
    with pytest.raises(raftmap.NotDone, match='listen=":PORT"'):
        start(1, members)

    m = start(1, members, listen="0.0.0.0:7002")
    assert raftmap.init(members, identity="secret", timeout=PATIENCE)
    assert m.incr("hits") == 1
    # Other options make a handle of its own, as in another worker.
    worker = start(1, members, listen="0.0.0.0:7002", memory=128 << 20)
    worker.wait_ready()
    assert worker.incr("hits") == 2


def init_finds_a_member_of_this_machine_but_trusts_no_address_that_the_others_miss():
    enter()
    members = {1: "192.0.2.1:7001", 2: "127.0.0.1:7002"}
    start(1, members, listen=":7001"), start(2, members)
    with pytest.raises(raftmap.NotDone, match="node 1 runs on this machine, but neither"):
        raftmap.init(members, identity="secret", timeout=10)


def every_command_reaches_a_name_whose_ipv4_address_is_dead():
    enter("::1 db\n192.0.2.1 db")
    members = {1: "db:7001"}
    with Programs(Path.cwd()) as programs:
        serve(programs, 1, "--listen", "[::1]:7001", "--advertise", "db:7001", "--join", "db:7001")
        assert raftmap.init(members, identity="secret", timeout=PATIENCE)

        place = "--servers", "db:7001", "--identity", "secret", "--timeout", "10s"
        command("put", "color", "green", *place)
        assert [node["address"] for node in status(*place)["nodes"]] == ["[::1]:7001"]
        command("status", "--ready", *place)
        command("backup", "--out", "by-command", *place)
        assert raftmap.connect(members, identity="secret").backup("by-client").pairs == 1


def a_list_of_two_address_families_serves():
    enter()
    members = {1: "127.0.0.1:7001", 2: "[::1]:7002", 3: "127.0.0.1:7003"}
    running = [start(id, members) for id in members]
    raftmap.init(members, identity="secret", timeout=PATIENCE)
    assert [m.incr("hits") for m in running] == [1, 2, 3]


def init_refuses_members_that_cannot_meet():
    enter()
    members = {1: "127.0.0.1:7001", 2: "[::1]:7002"}
    for id, address in members.items():
        start(id, members, listen=address)
    with pytest.raises(raftmap.NotDone, match="only on IPv6"):
        raftmap.init(members, identity="secret", timeout=PATIENCE)


def a_bare_port_listens_on_both_families():
    enter("::1 db")
    Path("/proc/sys/net/ipv6/bindv6only").write_text("1")
    with Programs(Path.cwd()) as programs:
        serve(
            programs, 1, "--listen", ":7001", "--advertise", "db:7001", "--join", "db:7001", "--http", ":7080"
        )
        assert raftmap.init({1: "db:7001"}, identity="secret", timeout=PATIENCE)
        for host in "127.0.0.1", "::1":
            socket.create_connection((host, 7080)).close()


def the_machines_own_name_on_loopback_hides_no_member():
    enter("127.0.1.1 db-1")
    with Programs(Path.cwd()) as programs:
        member = serve(programs, 1, "--listen", "db-1:7001", "--join", "db-1:7001,db-2:7001")
        wait_for(lambda: "[::]:7001" in member.log(), "the address of every interface")
        alone = serve(programs, 2, "--listen", "db-1:7002")
        wait_for(lambda: "/etc/hosts" in alone.log(), "the warning")


@pytest.mark.parametrize(
    "case",
    [
        a_member_behind_a_nat_follows_its_advice_and_begins_its_cluster,
        init_finds_a_member_of_this_machine_but_trusts_no_address_that_the_others_miss,
        every_command_reaches_a_name_whose_ipv4_address_is_dead,
        a_list_of_two_address_families_serves,
        init_refuses_members_that_cannot_meet,
        a_bare_port_listens_on_both_families,
        the_machines_own_name_on_loopback_hides_no_member,
    ],
)
def test_in_a_network_of_its_own(case, tmp_path):
    probe = subprocess.run(
        [*NAMESPACES, "sh", "-c", "ip link set lo up && grep -q . /proc/net/if_inet6"], check=False
    )
    if probe.returncode:
        pytest.skip("it needs user and network namespaces, iproute2 and IPv6")

    code = f"import {__name__}; {__name__}.{case.__name__}()"
    with Programs(tmp_path) as programs:
        programs.start(*NAMESPACES, sys.executable, "-c", code).finish()
