"""One Django application with its own node, under real servers."""

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest
from conftest import until
from test_start import runs

import folkmoot

WEB = """
import os, folkmoot
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application
from django.db import connection
from django.http import JsonResponse
from django.urls import path

node = folkmoot.start("data")

def visit(request):
    node.patch("visits/all", [{"field": "n", "incr": 1}], upsert=True)
    with node.lock("turns"):
        last = node.get("visits/turns")
        node.put("visits/turns", {"n": (turn := last.fields["n"] + 1 if last else 1)})
    assert node.cache("pages").get_or_compute("home", lambda: "hello") == "hello"
    assert isinstance(next(node.subscribe("visits")), folkmoot.Enter)
    # Django refuses this if an event loop runs on the thread.
    connection.cursor().execute("select 1")
    return JsonResponse({"turn": turn, "worker": os.getpid(), "node": node.pid})

urlpatterns = [path("", visit)]
database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
settings.configure(DEBUG=True, SECRET_KEY="-", ROOT_URLCONF="web", DATABASES={"default": database})
wsgi, asgi = get_wsgi_application(), get_asgi_application()
"""
# Each server replaces a worker after four requests.
GUNICORN = "gunicorn --bind=fd://{} --workers=2 --max-requests=4 web:wsgi"
SERVERS = {
    "sync": f"{GUNICORN} --preload",
    "threads": f"{GUNICORN} --preload --threads=4",
    "gevent": f"{GUNICORN} --worker-class=gevent",
    "uwsgi": "pyuwsgi --http-socket=fd://{} --master --die-on-term --processes=2 --max-requests=4 "
    "--min-worker-lifetime=0 --need-app --module=web:wsgi",
    "uvicorn": "uvicorn --fd={} --workers=2 --limit-max-requests=4 web:asgi",
}


@contextmanager
def release(folder: Path, server: str) -> Iterator[Callable[[object], Any]]:
    """Runs the application in a folder that has a link to the shared data. Deletes the folder at the end."""

    def visit(_: object) -> Any:
        # A worker that ends can drop a connection whose request it has not begun. A turn would show a repeat.
        for _ in range(5):
            with suppress(ConnectionError):
                (http := HTTPConnection("127.0.0.1", listener.getsockname()[1], timeout=90)).request("GET", "/")
                assert (answer := http.getresponse()).status == 200
                return json.load(answer)
        pytest.fail("the server drops each connection")

    folder.mkdir()
    (folder / "web.py").write_text(WEB)
    (folder / "data").symlink_to(folder.parent / "data")
    # Without a cache, each new worker would compile Django.
    variables = {"PYTHONPYCACHEPREFIX": str(folder.parents[1] / "compiled"), **os.environ}
    variables |= {"PYTHONPATH": str(Path(folkmoot.__file__).parents[1]), "PYTHONDONTWRITEBYTECODE": ""}
    with socket.create_server(("127.0.0.1", 0)) as listener:
        name, *flags = SERVERS[server].format(file := listener.fileno()).split()
        command = [str(Path(sys.executable).with_name(name)), *flags]
        with subprocess.Popen(command, cwd=folder, env=variables, pass_fds=[file], start_new_session=True) as master:
            try:
                yield visit
                master.terminate()
                master.wait(60)
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(master.pid, signal.SIGKILL)
    shutil.rmtree(folder)


@pytest.mark.parametrize("server", SERVERS)
def test_django_survives_recycled_workers_and_a_new_release(tmp_path: Path, server: str) -> None:
    answers = list[Any]()

    def meet_new_workers(visit: Callable[[object], Any], count: int) -> None:
        wanted = len({it["worker"] for it in answers}) + count
        while len({it["worker"] for it in answers}) < wanted:
            assert len(answers) < 2_000, "the server recycles no worker"
            answers.extend(threads.map(visit, range(3)))

    (tmp_path / "data").mkdir(0o700)
    with ThreadPoolExecutor() as threads, ExitStack() as old:
        meet_new_workers(old.enter_context(release(tmp_path / "1", server)), 3)
        with release(tmp_path / "2", server) as visit:
            meet_new_workers(visit, 1)
            old.close()
            meet_new_workers(visit, 2)
            with folkmoot.start(tmp_path / "data") as script:
                assert [it.fields["n"] for it in script.find("visits")] == [len(answers)] * 2
    assert sorted(it["turn"] for it in answers) == list(range(1, len(answers) + 1))
    until(lambda: not any(map(runs, {script.pid, *(it["node"] for it in answers)})))
