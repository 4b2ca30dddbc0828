"""`dig`, py-consul, `curl` and hostile clients against two nodes: clients.py PROGRAM"""

import random
import select
import socket
import struct

import consul
from rig import Backend, Node, equal, ok, receive, run, send, until, write

ash = Node("ash")
elm = Node("elm", "--dns-domain", "Fleet.Internal.", join=ash.listen, exposes=["--dns"])
REGISTER = "agent/service/register"


def py_consul_registers_and_finds():
    here, there, backend = consul.Consul(port=ash.http), consul.Consul(port=elm.http), Backend()
    checks = {
        "http": consul.Check.http(f"http://{backend.endpoint}/", "1s"),
        "tcp": consul.Check.tcp("127.0.0.1", backend.port, "1s"),
        "ttl": consul.Check.ttl("10m"),
    }
    for kind, check in checks.items():
        assert here.agent.service.register("api", kind, port=backend.port, tags=[kind], check=check)
    until(lambda: elm.passing("api"), ["http", "tcp"])
    assert here.agent.check.ttl_pass("service:ttl")
    assert "ttl" in ash.passing("api")
    backend.die()
    until(lambda: elm.passing("api"), ["ttl"])
    index, found = there.health.service("api", passing=True, tag="ttl")
    equal([(it["Node"]["Node"], it["Service"]["Port"]) for it in found], [("ash", backend.port)])
    assert here.agent.check.ttl_fail("service:ttl")
    while found:
        index, found = there.health.service("api", passing=True, index=index)
    equal(there.catalog.services()[1], {"api": list(checks)})
    equal([node["Node"] for node in there.catalog.nodes()[1]], ["ash", "elm"])
    equal((list(here.agent.services()), there.agent.services()), (list(checks), {}))
    assert all(here.agent.service.deregister(kind) for kind in checks)
    equal(here.catalog.service("api")[1], [])


def all_checks_of_an_instance_must_pass():
    here, backend, ttl = consul.Consul(port=ash.http), Backend(), consul.Check.ttl("10m")
    tcp = consul.Check.tcp("127.0.0.1", backend.port, "200ms")
    register = lambda tag: here.agent.service.register("shop", tags=[tag], check=tcp, extra_checks=[ttl, ttl])
    critical = lambda node: [it["CheckID"] for it in node.get("health/checks/shop") if it["Status"] == "critical"]
    assert register("v1") and here.agent.check.ttl_pass("service:shop:3")
    until(lambda: critical(elm), ["service:shop:2"])
    assert register("v2")
    equal((critical(ash), ash.passing("shop")), (["service:shop:2"], []))
    equal(ash.ask("PUT", "agent/check/pass/service:shop:1")[0], 400)
    ash.cli("service", "heartbeat", "shop")
    until(lambda: elm.passing("shop"), ["shop"])
    backend.die()
    until(lambda: critical(elm), ["service:shop:1"])
    assert here.agent.check.ttl_pass("service:shop:2")
    equal(ash.dig("shop.service.folkmoot"), ("NXDOMAIN", []))

    # The system does not know the CA of the cluster.
    https = {"HTTP": f"https://127.0.0.1:{elm.api}/healthz", "Interval": "2s"}
    ash.register("shop", Checks=[https | {"TLSSkipVerify": True}, https])
    until(lambda: [it["Output"] for it in ash.get("health/checks/shop")], ["passed", "no valid response"])
    assert here.agent.service.deregister("shop")


def dig_finds_services_tags_and_members():
    ash.register("Web", ID="a", Address="10.0.0.1", Port=80, Tags=["v1.2", "eu"])
    ash.register("web", ID="b", Address="fd00::2", Port=81)
    ash.register("web", ID="failing", Address="10.0.0.3", Port=82, Check={"TTL": "10m"})
    ash.register("db", Address="db.example.com", Port=5432)
    first, second = "1 1 80 0a000001.addr.folkmoot.", f"1 1 81 fd00{2:028}.addr.folkmoot."
    for question, status, *records in [
        ("WEB.service.FolkMoot A", "NOERROR", "10.0.0.1"),
        ("web.service.dc1.folkmoot AAAA", "NOERROR", "fd00::2"),
        ("_web._tcp.service.folkmoot SRV", "NOERROR", first, second),
        ("_web._eu.service.folkmoot SRV", "NOERROR", first),
        ("v1.2.web.service.folkmoot SRV", "NOERROR", first),
        ("eu.web.service.folkmoot AAAA", "NOERROR"),
        ("us.web.service.folkmoot A", "NXDOMAIN"),
        ("0a000001.addr.folkmoot A", "NOERROR", "10.0.0.1"),
        ("db.service.folkmoot A", "NOERROR", "db.example.com."),
        ("elm.node.folkmoot A", "NOERROR", "127.0.0.1"),
        ("service.folkmoot A", "NOERROR"),
        ("example.com A", "REFUSED"),
        ("folkmoot SOA +edns=1 +noednsnegotiation", "BADVERS"),
    ]:
        for transport in ["+notcp", "+tcp"]:
            equal((question, ash.dig(transport, *question.split())), (question, (status, records)))
    until(lambda: elm.dig("web.service.fleet.internal"), ("NOERROR", ["10.0.0.1"]))
    # `dig` takes an answer only from the address that it has asked.
    equal(run("dig", "@127.0.0.2", "-p", elm.dns, "+short", "web.service.fleet.internal"), "10.0.0.1\n")
    equal(elm.dig("web.service.folkmoot"), ("REFUSED", []))
    for number in range(1, 121):
        ash.register("many", ID=f"many-{number}", Address=f"10.1.0.{number}", Port=80)
    for kind in ["A", "SRV"]:
        for edns in ["+noedns", "+edns"]:
            assert " tc" in ash.dig_text("many.service.folkmoot", kind, edns, "+ignore")
        equal(len(ash.dig("many.service.folkmoot", kind)[1]), 120)


def malformed_packets_get_an_error():
    head = lambda flags=0, questions=1, answers=0: struct.pack(">6H", 7, flags, questions, answers, 0, 0)
    question, server = b"\3web\7service\10folkmoot\0\0\1\0\1", ("127.0.0.1", ash.dns)
    udp = socket.socket(type=socket.SOCK_DGRAM)
    udp.settimeout(30)

    def code(packet):
        udp.sendto(packet, server)
        return udp.recv(9000)[3] & 15

    for packet in [head(), head(0, 0), head(0, 2) + question * 2, head(0, 1, 65535), head() + b"\xc0\x0c\0\1\0\1"]:
        equal(code(packet), 1)
    # The first answer must be the one to the update.
    for unanswered in [b"", b"short", head(0x8000), head(0x8000) + question]:
        udp.sendto(unanswered, server)
    equal(code(head(5 << 11) + question), 4)
    dice = random.Random(1)
    for _ in range(3000):
        damaged = bytes(byte if dice.random() < 0.95 else dice.randrange(256) for byte in question)
        assert code(head() + damaged) in (0, 1, 3, 5), damaged
    stalled = [socket.create_connection(server, 30) for _ in range(140)]
    stalled[-1].send(b"\xff\xffhalf")
    equal(ash.dig("+tcp", "web.service.folkmoot"), ("NOERROR", ["10.0.0.1"]))
    equal(stalled[0].recv(1, socket.MSG_DONTWAIT), b"")


def malformed_registrations_change_nothing():
    before = ash.index("health/state/any")
    for body in [b"", b"{", b"[]", b"null", b"\xff", b"[" * 100_000, {}, {"Name": 7}, {"Name": "a/b"}]:
        equal((body, ash.ask("PUT", REGISTER, body)[0]), (body, 400))
    for fields, cause in [
        ({"Port": 70_000}, "`Port`"),
        ({"Tags": ["a\nb"]}, "control characters"),
        ({"Tags": ["x" * 40_000]}, "size"),
        ({"Address": "a; b"}, "host name"),
        ({"Kind": "connect-proxy"}, "`Kind`"),
        ({"Check": {"Args": ["true"], "Interval": "1s"}}, "script checks"),
        ({"checks": [{"ttl": "1s"}, {"script": "true"}]}, "script checks"),
        ({"Check": {"HTTP": "file:///etc/passwd", "Interval": "1s"}}, "URL"),
        ({"Check": {"TCP": "a:1", "Interval": "1ns"}}, "interval"),
        ({"Check": {"TTL": "99999999999h"}}, "TTL"),
        ({"Check": {"TTL": "1s", "CheckID": "service:failing"}}, "check id"),
        ({"Checks": [{"TTL": "1s", "CheckID": "twice"}] * 2}, "same id"),
        ({"Checks": [{"TTL": "1s"}] * 33}, "number of checks"),
    ]:
        status, text, _ = ash.ask("PUT", REGISTER, {"Name": "web", "ID": "a", **fields})
        assert status == 400 and cause in text, (fields, status, text)
    for path in ["kv/a", "session/list", "catalog/services?consistent", "health/service/web?filter=a"]:
        equal(ash.ask("GET", path)[0], 501)
    equal(ash.index("health/state/any"), before)


def tokens_tls_and_browsers_have_the_rules_of_the_api():
    def token(role, *collections):
        request = {"name": role, "role": role, "collections": collections or None}
        return {"X-Consul-Token": ok(ash.api, "POST", "/v1/tokens", request)["secret"]}

    reader, of_db, stranger = token("read"), token("write", "instances/db/*"), token("write", "vms")
    for headers in [
        {"Host": "evil.example"}, {"Origin": "http://evil.example"}, {"Sec-Fetch-Site": "cross-site"},
        {"User-Agent": "Mozilla/5.0"}, {"X-Forwarded-For": "10.0.0.1"}, {"X-Consul-Token": "wrong"}, stranger,
    ]:
        equal((headers, ash.ask("GET", "catalog/services", None, headers)[0]), (headers, 403))
        equal((headers, ash.ask("PUT", REGISTER, {"Name": "db"}, headers)[0]), (headers, 403))
    equal(ash.ask("GET", "catalog/services", None, reader | {"X-Forwarded-For": "10.0.0.1"})[0], 200)
    equal([ash.ask("PUT", REGISTER, {"Name": "db"}, it)[0] for it in (reader, of_db)], [403, 200])
    equal(ash.ask("GET", "catalog/services", None, of_db)[1], {"db": []})
    equal(ash.ask("PUT", REGISTER, {"Name": "db", "ID": "b"}, of_db)[0], 403)
    for path in ["agent/service/deregister/b", "agent/check/pass/service:failing"]:
        equal(ash.ask("PUT", path, None, of_db)[0], 403)
    bearer = {"Authorization": f"Bearer {of_db['X-Consul-Token']}"}
    equal([it["id"] for it in ok(ash.api, "GET", "/v1/instances", None, bearer)["items"]], ["db"])
    for method, path, body in [
        ("GET", "prometheus/services?service=web", None), ("PUT", "instances/web/c", {"port": 1}),
        ("DELETE", "instances/web/b", None), ("GET", "instances/web/b/events", None),
        ("POST", "instances/web/failing/heartbeat", {"healthy": True}),
    ]:
        equal((path, receive(send(ash.api, method, f"/v1/{path}", body, bearer))[0]), (path, 403))
    ca = write("ca.pem", ash.cli("keys", "show", "--ca"))
    equal(run("curl", "-sS", "--cacert", ca, f"https://localhost:{ash.http}/v1/catalog/datacenters"), '["dc1"]')


def certificates_have_the_advertised_name_and_dns_has_the_advertised_address():
    oak = Node("oak", "--advertise", "oak.example", "--advertise", "203.0.113.7", exposes=["--consul-api"])
    token = oak.cli(*"token create a --role read --bearer".split()).strip()
    ca = write("oak.pem", oak.cli("keys", "show", "--ca"))
    curl = ["curl", "-sS", "--cacert", ca, "--connect-to", "::127.0.0.1:", "-H", f"X-Consul-Token: {token}"]
    equal(run(*curl, f"https://oak.example:{oak.http}/v1/catalog/datacenters"), '["dc1"]')
    equal(oak.dig("oak.node.folkmoot"), ("NOERROR", ["203.0.113.7"]))


def a_thousand_blocking_queries_starve_nothing():
    path = "health/service/db"
    index = ash.index(path)
    for query in [f"index={index - 1}", f"index={index + 1}", "wait=10m", f"index={index}&wait=10ms"]:
        equal(ash.index(f"{path}?{query}"), index)
    waiting, answered = [send(ash.http, "GET", f"/v1/{path}?index={index}") for _ in range(1000)], select.poll()
    for connection in waiting:
        answered.register(connection.sock, select.POLLIN)
    ash.register("other")
    equal((ash.passing("other"), ash.dig("other.service.folkmoot")[0]), (["other"], "NOERROR"))
    ash.cli("lock", "acquire", "a", "--wait", "30s")
    # A query without a permit would be refused after a second.
    equal(answered.poll(1500), [])
    elm.register("db")
    equal({(status, len(body)) for status, body, _ in map(receive, waiting)}, {(200, 2)})


until(lambda: len(elm.get("catalog/nodes")), 2)
py_consul_registers_and_finds()
all_checks_of_an_instance_must_pass()
dig_finds_services_tags_and_members()
malformed_packets_get_an_error()
malformed_registrations_change_nothing()
tokens_tls_and_browsers_have_the_rules_of_the_api()
certificates_have_the_advertised_name_and_dns_has_the_advertised_address()
a_thousand_blocking_queries_starve_nothing()
print("all clients work")
