"""The client passes on each member that the OpenAPI description gives to an answer."""

import re
from pathlib import Path
from typing import Any

import pytest

import folkmoot
from folkmoot.cache import Hit
from folkmoot.delivery import Delivery
from folkmoot.documents import Document, Receipt
from folkmoot.messages import Sent

TYPESCRIPT = Path(__file__).parents[2] / "typescript/src"
# The other answers reach the program as the node has sent them.
ANSWERS = {"Document": Document, "Receipt": Receipt, "CacheHit": Hit, "Delivery": Delivery, "Sent": Sent}
# The session keeps the clocks, warns if the coverage is incomplete, and sends `rest` with its next question.
USED_BY_THE_CLIENT = {"clock", "receipt", "coverage", "rest"}


@pytest.fixture(scope="module")
def schemas(nodes: list[str]) -> Any:
    with folkmoot.connect(nodes) as client:
        return client.request("GET", "/openapi.json")["components"]["schemas"]


@pytest.mark.parametrize("name", ANSWERS)
def test_a_class_has_each_member_of_its_answer(schemas: Any, name: str) -> None:
    known = {*ANSWERS[name].__dataclass_fields__, *dir(ANSWERS[name])}
    assert set(schemas[name]["properties"]) - USED_BY_THE_CLIENT - known == set()


@pytest.mark.parametrize("name", ANSWERS)
def test_a_type_of_typescript_has_each_member_of_its_answer(schemas: Any, name: str) -> None:
    source = "".join(file.read_text(encoding="utf-8") for file in TYPESCRIPT.glob("*.ts"))
    [body] = re.findall(rf"^export interface {ANSWERS[name].__name__}\b.*?^}}", source, re.MULTILINE | re.DOTALL)
    members = re.findall(r"^  (\w+)\??:", body, re.MULTILINE)
    known = {re.sub("([A-Z])", r"_\1", member).lower() for member in members}
    assert set(schemas[name]["properties"]) - USED_BY_THE_CLIENT - known == set()
