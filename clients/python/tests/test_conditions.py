"""The `etag` of any document guards a write, or the write fails."""

import pytest

import folkmoot
from folkmoot import Document, Enter, Synced, Update


def test_the_etag_of_a_subscribed_document_guards_a_splice(nodes: list[str]) -> None:
    with folkmoot.connect(nodes[0]) as client:
        client.schemas.put("guarded", {"fields": {"body": {"type": "text"}}})
        client.put("guarded/a", {"body": "😀 roof"})
        changes = client.subscribe("guarded")
        assert isinstance(first := next(changes), Enter) and next(changes) == Synced()
        at = first.document.fields["body"].index("roof")
        client.splice("guarded/a", "body", at, len("roof"), "door", if_match=first.document.etag)
        with pytest.raises(folkmoot.Refused, match="precondition-failed"):
            client.patch("guarded/a", {"body": "outdated"}, if_match=first.document.etag)
        assert isinstance(second := next(changes), Update) and second.document.fields == {"body": "😀 door"}
        client.delete("guarded/a", if_match=second.document.etag)


def test_a_missing_etag_is_refused_and_none_is_no_condition(nodes: list[str]) -> None:
    with folkmoot.connect(nodes[0]) as client:
        past = client.get("untagged/a", at=client.put("untagged/a", {"n": 1}).dot)
        from_an_older_node = Document.of({"collection": "untagged", "id": "a", "fields": {}, "siblings": {}})
        put = {"op": "put", "collection": "untagged", "id": "a", "fields": {"n": 2}}
        for document in (past, from_an_older_node):
            with pytest.raises(ValueError, match="`if_match` is empty"):
                client.delete("untagged/a", if_match=document.etag)
            with pytest.raises(ValueError, match="`if_match` is empty"):
                client.batch([put | {"if_match": document.etag}])
        client.batch([put | {"if_match": None}])
        client.patch("untagged/a", {"m": 3}, if_match=None)
        assert client.get("untagged/a").fields == {"n": 2, "m": 3}
