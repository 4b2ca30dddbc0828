"""Every operation of the HTTP API reaches every client, and every setting reaches the clients that can start a node."""

import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any

import pytest

import folkmoot
from folkmoot import process, program

ROOT = Path(__file__).parents[3]
LISTS = tomllib.loads((ROOT / "clients/operations.toml").read_text())
METHODS = [(kind, name, ids.split()) for kind, it in LISTS["methods"].items() for name, ids in it.items()]
SETTINGS = re.findall(r"^\| `([a-z_]+)`", (ROOT / "docs/cluster/configuration.md").read_text(), re.M)

# A value for each placeholder of `folkmoot run --help`. None of them is a default.
SAMPLES: dict[str, Any] = {
    **dict.fromkeys(["ADDR", "HOST:PORT", "HOST[:PORT]", "STRING|HOST:PORT"], "127.0.0.1:4321"),
    **dict.fromkeys(["DIR", "DIR|URL", "PATH|off"], Path("folder")),
    **dict.fromkeys(["DURATION", "DURATION|off"], "9h"),
    **dict.fromkeys(["NAME", "NAME[:PORT]", "DOMAIN"], "sample"),
    "FILE": Path("sample"),
    "FILTER": "debug",
    "N": 4321,
    "NAME=COMMAND": ["a=true", "b=false"],
    "NAME for SERVICES=COMMAND": "a for b=true",
    "NODE_ID": "12D3KooWCX4Goa827LDkCDLHcT8nMWpcc7it41nKXuisixaKEKk6",
    "SIZE": "3GiB",
    "TARGET": ["loopback", "public"],
    "URL#MODEL": "http://127.0.0.1:4321/v1#sample",
    "own|on|off": "off",
    "sled|redb|memory": "redb",
    "text|json": "json",
}
# The methods of Rust's `Builder` that take a setting under another name.
BUILDER = {
    "alerts": "alerts_file",
    "cache": "cache_entries cache_size cache_ttl",
    "checkpoints": "checkpoint_to checkpoint_every keep_last keep_hourly keep_daily",
    "checks": "check_targets check_commands recovery_commands",
    "encryption_key": "encryption_key_file",
    "history": "history_age history_size",
    "idempotency": "idempotency_age idempotency_keys",
    "join": "join_file",
    "pre_shared_key": "psk",
}
# An embedded node has no servers and no log of its own.
NOT_EMBEDDED = "api api_names socket dns dns_domain consul_api tls_cert tls_key log log_format"


@pytest.fixture(scope="module")
def operations(nodes: list[str]) -> dict[str, tuple[str, str]]:
    paths = folkmoot.connect(nodes).request("GET", "/openapi.json")["paths"]
    return {it["operationId"]: (method.upper(), path) for path in paths for method, it in paths[path].items()}


def test_each_operation_has_a_method_or_is_left_to_request(operations: dict[str, Any]) -> None:
    listed = LISTS["request"].split() + [id for _, _, ids in METHODS for id in ids]
    assert sorted(listed) == sorted(operations), "update clients/operations.toml"


def test_python_and_typescript_have_each_listed_method() -> None:
    source = "".join(it.read_text() for it in ROOT.glob("clients/typescript/src/*.ts") if it.stem != "node")
    classes = dict(re.findall(r"^(?:export |abstract )*class (\w+)(.*?)^}", source, re.M | re.S))
    for kind, name, _ in METHODS:
        assert hasattr(getattr(folkmoot, kind), name) and hasattr(getattr(folkmoot, f"Async{kind}"), name)
        body = classes[kind] + "".join(classes[it] for it in re.findall(r"^ extends (\w+)", classes[kind]))
        has_method = re.search(rf"^  (async )?\*?{name.replace('_', '')}[<(]", body, re.M | re.I)
        assert has_method, f"{kind}.{name}"


def test_rust_has_each_operation_or_leaves_it_to_request(operations: dict[str, tuple[str, str]]) -> None:
    def shape(path: str) -> str:
        return re.sub(r"(/\*)+", "/*", re.sub(r"{\w*}", "", re.sub(r"/{\w*}", "/*", path)))

    source = "".join(it.read_text().partition("#[cfg(test)]")[0] for it in ROOT.glob("src/client/*.rs"))
    # The reports of tasks share a function, which takes the end of the path.
    source += "".join(f'"/v1/tasks/{{}}/{verb}"' for verb in re.findall(r'\.report\(id, "(\w+)"', source))
    # A path without a method belongs to a function that is written by hand.
    routes = {(method, shape(path)) for method, path in re.findall(r'(?:= ([A-Z]+) )?"(/[^"? ]+)', source)}
    left = [id for id, (method, path) in operations.items() if not {(method, shape(path)), ("", shape(path))} & routes]
    assert sorted(left) == sorted(LISTS["request_in_rust"].split()), "update clients/operations.toml"


def test_each_setting_is_an_argument_of_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def shown(**settings: Any) -> Any:
        return program.ask(path, "config", "show", *process._flags(settings), variables=process._variables([]))

    path = os.path.abspath(program.find() or "")
    monkeypatch.chdir(tmp_path)
    Path("sample").touch(0o600)
    invitation = subprocess.check_output([path, "invite", "--new", "a:7118", "b:7118", "c:7118"])
    help = subprocess.check_output([path, "run", "-h"], text=True)
    placeholders, usual = dict(re.findall(r"^ {6}--([a-z-]+)(?: <(.*)>)?$", help, re.M)), shown()
    assert sorted(SETTINGS) == sorted(usual)
    for name in SETTINGS:
        if (placeholder := placeholders[name.replace("_", "-")]) in ("", "on|off", "on|off|auto"):
            assert [shown(**{name: it})[name] for it in (True, False)] == [True, False], name
        else:
            Path("sample").write_bytes(invitation if name == "join_file" else b"")
            assert shown(**{name: SAMPLES[placeholder]})[name] != usual[name], name


def test_each_setting_reaches_an_embedded_node() -> None:
    methods = re.findall(r"pub fn (\w+)", (ROOT / "src/node/builder.rs").read_text())
    reached = methods + [name for method in methods for name in BUILDER.get(method, "").split()]
    assert set(SETTINGS) - set(reached) == set(NOT_EMBEDDED.split())


def test_the_reference_has_the_functions_and_the_methods() -> None:
    page = subprocess.check_output([sys.executable, "-B", ROOT / "docs/python_api.py"])
    assert b"\n## `connect`\n" in page
    assert b"\n### `Client.get`\n" in page
