"""Paths, cached values, expired fields and warnings, as a program without any option gets them."""

from pathlib import Path

import pytest
from conftest import until

import folkmoot
from folkmoot.target import Target


def test_a_path_is_expanded_and_does_not_follow_the_working_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", "/home/ada")
    monkeypatch.chdir(tmp_path)
    target = Target.of("unix:~/api.sock", None, "ca.pem")
    assert (target.urls, target.ca_file) == (["unix:/home/ada/api.sock"], str(tmp_path / "ca.pem"))
    monkeypatch.setenv("FOLKMOOT_CA_FILE", "~/ca.pem")
    assert Target.of("7201", None, None).ca_file == "/home/ada/ca.pem"
    for name, value in ("FOLKMOOT_CA_FILE", "ca.pem"), ("FOLKMOOT_API", "unix:api.sock"):
        monkeypatch.setenv(name, value)
        with pytest.raises(ValueError, match=f"{name} needs an absolute path"):
            Target.of(None if name == "FOLKMOOT_API" else "7201", None, None)


def test_start_expands_its_paths_and_refuses_a_mistyped_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    (work := tmp_path / "work").mkdir()
    monkeypatch.chdir(work)
    for mistyped in "", "data\r", "data\n", "~nobody-has-this-name/data":
        with pytest.raises(folkmoot.StartError, match="`data_dir`"):
            folkmoot.start(mistyped)
    with folkmoot.start("~/data", socket="~/s", checkpoint_to="~/copies") as node:
        assert node.address == f"unix:{tmp_path}/s"
    assert not list(work.iterdir())


def test_a_miss_returns_what_a_hit_will(nodes: list[str]) -> None:
    with folkmoot.connect(nodes[0]) as client:
        cache = client.cache("same")
        miss, hit = (cache.get_or_compute("k", lambda: {"b": (1, 2.0), 1: None}) for _ in range(2))
        assert repr(miss) == repr(hit) == "{'1': None, 'b': [1, 2.0]}"
        with pytest.raises(ValueError, match="64 bits"):
            cache.get_or_compute("large", lambda: 1 << 64)
        assert cache.get("large") is None


def test_a_document_shows_its_expired_fields(nodes: list[str]) -> None:
    with folkmoot.connect(nodes[0]) as client:
        client.schemas.put("beats", {"fields": {"beat": {"type": "lww", "ttl_ms": 1000}}})
        client.put("beats/elm", {"beat": True, "os": "linux"})
        until(lambda: (document := client.get("beats/elm")) and document.expired_fields == ["beat"])
        assert [it.expired_fields for it in client.find("beats")] == [["beat"]]
        entered = next(client.subscribe("beats"))
        assert isinstance(entered, folkmoot.Enter) and entered.document.expired_fields == ["beat"]


def test_find_tells_of_a_document_that_the_filter_fails_for(nodes: list[str], caplog: pytest.LogCaptureFixture) -> None:
    with folkmoot.connect(nodes[0]) as client:
        client.put("priced/odd", {"price": "high"})
        assert not list(client.find("priced", "price * 2 > 20"))
    assert "odd" in caplog.text
