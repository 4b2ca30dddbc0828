"""Measures three nodes, and then three Consul servers: speed.py PROGRAM INSTANCES. Needs `dnsperf`.

Each service has ten instances. Consul's reads are `stale`, so both systems answer from the asked host.
"""

import re
import statistics
import sys
import time
from concurrent.futures import ThreadPoolExecutor

from rig import Consul, Node, equal, ok, receive, run, send, until, write

INSTANCES = int(sys.argv[2])
SERVICES = INSTANCES // 10


def measure(name, agents, is_consul):
    def register(number):
        agent, address = agents[number % 3], f"10.1.{number // 250}.{number % 250 + 1}"
        service, fields = f"s{number % SERVICES}", {"ID": f"i{number}", "Address": address, "Port": 80}
        if not is_consul:
            return agent.register(service, **fields)
        # A Consul agent visits all its instances at each change. As in a real fleet, other hosts own them.
        entry = {"Node": f"host{number % 97}", "Address": "10.0.0.1", "Service": {"Service": service, **fields}}
        ok(agent.http, "PUT", "/v1/catalog/register", entry)

    until(lambda: [len(agent.get("catalog/nodes")) for agent in agents], [3] * 3)
    with ThreadPoolExecutor(16) as pool:
        list(pool.map(register, range(INSTANCES)))
    until(lambda: sum(len(agents[1].passing(f"s{number}")) for number in range(SERVICES)), INSTANCES)
    rates = [answers_per_second(agents[1], kind) for kind in ("A", "SRV")]
    times = [delay_ms(agents[turn % 3], agents[(turn + 1) % 3], turn) for turn in range(90)]
    median, p90 = statistics.median(times), statistics.quantiles(times, n=10)[-1]
    print(f"{name}: {rates[0]} A and {rates[1]} SRV answers/s; a change arrives in {median:.1f} ms (p90 {p90:.1f})")
    for agent in agents:
        agent.process.kill()


def answers_per_second(agent, kind):
    """With EDNS, both systems return all ten instances."""
    equal(len(agent.dig("s0.service.folkmoot", kind, "+bufsize=4096", "+ignore")[1]), 10)
    questions = write("questions", "".join(f"s{number}.service.folkmoot {kind}\n" for number in range(SERVICES)))
    report = run("dnsperf", "-s", "127.0.0.1", "-p", agent.dns, "-d", questions, "-e", "-l", 5, "-q", 32)
    assert re.search(r"NOERROR \d+ \(100.00%\)", report), report
    return re.search(r"Queries per second: +(\d+)", report)[1]


def delay_ms(writer, reader, turn):
    """The time from the start of a registration to the answer of a blocking query at another host."""
    path = f"health/service/s{turn % SERVICES}?passing&stale"
    waiting = send(reader.http, "GET", f"/v1/{path}&index={reader.index(path)}")
    time.sleep(0.05)
    began = time.monotonic()
    writing = send(writer.http, "PUT", "/v1/agent/service/register", {"Name": f"s{turn % SERVICES}", "ID": f"t{turn}"})
    _, entries, headers = receive(waiting)
    while f"t{turn}" not in [entry["Service"]["ID"] for entry in entries]:
        _, entries, headers = reader.ask("GET", f"{path}&index={headers['X-Consul-Index']}")
    took = time.monotonic() - began
    equal(receive(writing)[0], 200)
    return took * 1000


node = Node("n0")
measure("Folkmoot", [node, Node("n1", join=node.listen), Node("n2", join=node.listen)], is_consul=False)
server = Consul("n0", 3)
measure("Consul", [server, Consul("n1", 3, server), Consul("n2", 3, server)], is_consul=True)
