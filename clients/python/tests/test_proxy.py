"""The API behind nginx: with its defaults and gzip under /plain, and as in the manual under /folkmoot."""

import asyncio
import json
import os
import re
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest
from conftest import until

import folkmoot

LARGE = {"text": "a" * 50_000}


@pytest.fixture(scope="module")
def proxy(nodes: list[str], tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    folder, page = tmp_path_factory.mktemp("nginx"), (Path(__file__).parents[3] / "docs/cluster/tls.md").read_text()
    [advised] = re.findall(r"^```nginx\n(.*?)^```", page.replace("http://127.0.0.1:7117", nodes[0]), re.M | re.S)
    paths = "".join(f"{kind}_temp_path {kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    # This socket reserves the port, but does not listen.
    with socket.socket() as holder:
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{holder.getsockname()[1]}"
        (folder / "conf").write_text(
            f"daemon off; master_process off; pid pid; events {{}} http {{ access_log off; {paths} gzip on; "
            f"gzip_types *; server {{ listen {address}; location /plain/ {{ proxy_pass {nodes[0]}/; }} {advised} }} }}"
        )
        with subprocess.Popen(["nginx", "-e", "stderr", "-c", "conf", "-p", folder]) as nginx:
            until(lambda: (folder / "pid").exists() or nginx.poll() is not None)
            assert nginx.poll() is None
            yield f"http://{address}"
            nginx.kill()


@pytest.fixture
def http(proxy: str) -> Iterator[httpx.Client]:
    with httpx.Client(base_url=f"{proxy}/plain/v1", trust_env=False, verify=False, timeout=60) as client:
        yield client


def test_a_weakened_tag_allows_exactly_one_write(http: httpx.Client) -> None:
    http.put("/docs/tagged/a", json={"n": 1})
    assert (tag := http.get("/docs/tagged/a").headers["etag"]).startswith("W/")
    statuses = [http.put("/docs/tagged/a", json={"n": n}, headers={"if-match": tag}).status_code for n in (2, 3)]
    assert statuses == [200, 412]


@pytest.mark.parametrize("encoding", ["identity", "gzip"])
def test_a_watch_delivers_each_event_at_once(http: httpx.Client, encoding: str) -> None:
    with http.stream("GET", f"/watch?prefix={encoding}/", headers={"accept-encoding": encoding}) as watch:
        events = (json.loads(line[5:]) for line in watch.iter_lines() if line.startswith("data:"))
        next(events)
        for fields in (LARGE, {"text": "small"}):
            http.put(f"/docs/{encoding}/a", json=fields)
            assert next(events)["fields"] == fields


def test_the_node_compresses_large_answers_on_request(http: httpx.Client, nodes: list[str]) -> None:
    http.put(url := f"{nodes[0]}/v1/docs/packed/a", json=LARGE)
    for encoding in ("identity", "gzip"):
        answer = http.get(url, headers={"accept-encoding": encoding})
        assert answer.json()["fields"] == LARGE and (answer.num_bytes_downloaded < 5_000) == (encoding == "gzip")


def test_an_import_and_gathered_writes_stay_below_the_limit_of_a_body(proxy: str) -> None:
    async def main() -> None:
        async with folkmoot.connect(f"{proxy}/plain") as client, asyncio.timeout(60):
            await asyncio.gather(*(client.put(f"bulk/{n}", LARGE) for n in range(30)))

    asyncio.run(main())
    program, api = os.getenv("FOLKMOOT_PROGRAM", "folkmoot"), f"--api={proxy}/plain"
    export = subprocess.check_output([program, "export", "bulk", api])
    assert len(export) > 1 << 20
    subprocess.run([program, "import", "-", api], input=export, check=True)


def test_the_advised_settings_pass_subscriptions_and_all_names(proxy: str) -> None:
    with folkmoot.connect(f"{proxy}/folkmoot/") as client, client.lock("deploy/eu"):
        client.put("named/a//b ?%", LARGE)
        change = next(client.subscribe("named"))
        assert isinstance(change, folkmoot.Enter) and (change.document.id, change.document.fields) == ("a//b ?%", LARGE)
