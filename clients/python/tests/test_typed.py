"""Dataclasses and pydantic models as documents."""

import dataclasses
import enum
from collections.abc import Iterator
from datetime import date
from typing import Any

import pydantic
import pytest

import folkmoot
from folkmoot import Client


class Stage(enum.Enum):
    OPEN = "open"
    DONE = "done"


@dataclasses.dataclass
class Limits:
    cpus: int


@dataclasses.dataclass
class Job:
    owner: str
    limits: Limits
    stage: Stage = Stage.OPEN
    due: date | None = None
    labels: dict[str, str] = dataclasses.field(default_factory=dict)


class LimitsModel(pydantic.BaseModel):
    cpus: int


class JobModel(pydantic.BaseModel):
    owner: str
    limits: LimitsModel
    stage: Stage = Stage.OPEN
    due: date | None = None
    labels: dict[str, str] = {}


NEWER = {"owner": "ada", "limits": {"cpus": 1, "gpus": 2}, "labels": {"a": "1", "b": "2"}, "budget": 7}
each_kind = pytest.mark.parametrize("kind", [Job, JobModel])


@pytest.fixture
def client(nodes: list[str]) -> Iterator[Client]:
    with folkmoot.connect(nodes[0]) as client:
        yield client


@each_kind
def test_a_typed_document_reads_back_as_it_was_put(client: Client, kind: Any) -> None:
    limits = Limits(4) if kind is Job else LimitsModel(cpus=4)
    job = kind(owner="ada", limits=limits, stage=Stage.DONE, due=date(2026, 3, 4))
    client.put("typed/put", job)
    document = client.get("typed/put")
    fields = {"owner": "ada", "limits": {"cpus": 4}, "stage": "done", "due": "2026-03-04", "labels": {}}
    assert document.fields == fields
    assert document.parse(kind) == job


@each_kind
def test_an_update_keeps_what_its_type_does_not_know_and_writes_no_default(client: Client, kind: Any) -> None:
    def change(job: Any) -> None:
        job.limits.cpus = 8
        del job.labels["a"]

    client.put("typed/edited", NEWER)
    assert client.update("typed/edited", change, model=kind).limits.cpus == 8
    assert client.get("typed/edited").fields == NEWER | {"limits": {"cpus": 8, "gpus": 2}, "labels": {"b": "2"}}


@each_kind
def test_an_update_writes_the_typed_document_that_its_function_returns(client: Client, kind: Any) -> None:
    limits = Limits(1) if kind is Job else LimitsModel(cpus=1)
    client.put("typed/returned", NEWER)
    client.update("typed/returned", lambda fields: kind(owner="bob", limits=limits, labels=fields["labels"]))
    assert client.get("typed/returned").fields == NEWER | {"owner": "bob"}


def test_an_update_of_a_document_that_does_not_fit_its_type_writes_nothing(client: Client) -> None:
    client.put("typed/misfit", {"owner": "ada"})
    with pytest.raises(TypeError, match="limits"):
        client.update("typed/misfit", lambda job: dataclasses.replace(job, owner="bob"), model=Job)
    assert client.get("typed/misfit").fields == {"owner": "ada"}


class Login(pydantic.BaseModel):
    password: pydantic.SecretStr
    uses: int = 0


class Renamed(pydantic.BaseModel):
    uses: int = pydantic.Field(0, serialization_alias="Uses")


@pytest.mark.parametrize("kind", [Login, Renamed])
def test_a_model_that_would_not_read_back_is_refused(client: Client, kind: Any) -> None:
    stored = {"password": "real", "uses": 4}
    client.put("typed/lossy", stored)
    with pytest.raises(TypeError, match="would read back as another value"):
        client.put("typed/lossy", kind(**stored))
    with pytest.raises(TypeError, match="would read back as another value"):
        client.update("typed/lossy", lambda it: setattr(it, "uses", 5), model=kind)
    assert client.get("typed/lossy").fields == stored


def test_the_integer_keys_of_a_dataclass_read_back_as_integers(client: Client) -> None:
    ports = dataclasses.make_dataclass("Ports", [("names", dict[int, str])])
    client.put("typed/ports", ports({80: "http"}))
    assert client.get("typed/ports").parse(ports) == ports({80: "http"})
