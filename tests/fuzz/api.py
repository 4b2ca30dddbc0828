"""Sends random requests to a node, made from its OpenAPI description by schemathesis.

The run fails if an answer has a 5xx status, or if the description does not allow the answer. `just fuzz-api` runs it.
Usage: python api.py PROGRAM [OPTIONS OF `schemathesis run`]
"""

import os
import re
import subprocess
import sys
import tempfile
import urllib.request
from pathlib import Path

import schemathesis

sys.path.append(str(Path(__file__).resolve().parents[1]))
from harness import NodeProcess

REQUESTS_MIN = 10_000
CHECKS = [
    "not_a_server_error",
    "status_code_conformance",
    "content_type_conformance",
    "response_headers_conformance",
    "response_schema_conformance",
]
# `leave` stops the node, and the answer of `watch` has no end. `mcp` has the errors of its own protocol.
EXCLUDED = ["leave", "mcp", "watch"]


@schemathesis.hook
def before_call(context, case, kwargs):
    """Shortens valid waits. Otherwise each claim from an empty queue could take 30 s."""
    wait_ms = case.body.get("wait_ms") if isinstance(case.body, dict) else None
    if type(wait_ms) is int and 10 < wait_ms <= 30_000:
        case.body["wait_ms"] = 10


@schemathesis.serializer("application/x-ndjson")
def json_lines(context, text):
    return str(text).encode(errors="replace")


def main(program, *options):
    with tempfile.TemporaryDirectory() as work_dir:
        program, data = os.path.abspath(program), Path(work_dir) / "node"
        flags = ["--chaos", "--trust-loopback=off", "--log=warn", "--api=127.0.0.1:0", "--listen=/ip4/127.0.0.1/tcp/0"]
        with NodeProcess(program, data, flags) as node:
            # One of the operations sets the node's clock up to a year ahead.
            create = [program, "token", "create", "fuzzer", "--role", "admin", "--ttl", "never", "--bearer"]
            secret = subprocess.check_output(create + ["--api", f"unix:{data}/api.sock"], text=True).strip()
            failed = fuzz(node.api, f"Bearer {secret}", work_dir, options)
        print(data.with_suffix(".log").read_text(), end="", file=sys.stderr)
        return failed


def fuzz(api, authorization, work_dir, options):
    command = [Path(sys.executable).with_name("schemathesis"), "run", f"{api}/openapi.json"]
    command += ["-H", f"Authorization: {authorization}", "--checks", ",".join(CHECKS), "--phases", "coverage,fuzzing"]
    command += ["--max-examples", "50", "--continue-on-failure", "--suppress-health-check", "all", "--warnings", "off"]
    command += [word for operation in EXCLUDED for word in ("--exclude-operation-id", operation)]
    variables = {**os.environ, "SCHEMATHESIS_HOOKS": str(Path(__file__).resolve()), "PYTHONDONTWRITEBYTECODE": "1"}
    failed = subprocess.call(command + list(options), cwd=work_dir, env=variables)
    metrics = urllib.request.urlopen(urllib.request.Request(f"{api}/metrics", headers={"Authorization": authorization}))
    counts = re.findall(r'^folkmoot_http_requests_total\{.*status="(\d)\d\d"\} (\d+)', metrics.read().decode(), re.M)
    by_class = {digit: sum(int(count) for first, count in counts if first == digit) for digit in "245"}
    print("The node's answers:", ", ".join(f"{count} with {digit}xx" for digit, count in by_class.items()))
    return 1 if failed or by_class["5"] or sum(by_class.values()) < REQUESTS_MIN else 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
