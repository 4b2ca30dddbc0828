"""The data sets of documents."""

from collections import Counter
from typing import Any, ClassVar

from .store import Call, Data, Fields


def written(verb: str, name: str, *arguments: Any, field: str, value: Any) -> Call:
    return Call(verb, (name, *arguments), proof=Call("get", (name, field), value))


class Records(Data):
    """Small documents. Ten of them share a folder, and ten others share a team."""

    schema: ClassVar[Fields] = {}

    def fill(self) -> None:
        if self.schema:
            self.store.do("schema", "items", self.schema)
        ranks = self.random.sample(range(self.size), self.size)
        self.documents = {f"{n // 10:05}/{n % 10}": self.record(rank) for n, rank in enumerate(ranks)}
        self.ids = list(self.documents)
        self.store.do("batch", "items", self.documents)
        self.store.do("batch", "few", self.loose(10))

    def record(self, rank: int) -> Fields:
        team = f"t{rank // 10}"
        labels = {"team": team, "owner": self.word(), "env": {"region": self.word(), "rack": self.word()}}
        return {"rank": rank, "team": team, "zone": f"z{rank % 8}", "labels": labels, "note": self.words(6)}

    def loose(self, count: int) -> dict[str, Fields]:
        return {str(n): self.record(n) for n in range(count)}

    def pick(self) -> tuple[str, Fields]:
        id = self.random.choice(self.ids)
        return f"items/{id}", self.documents[id]

    def changed(self) -> tuple[str, Fields]:
        name, fields = self.pick()
        fields["note"] = self.words(6)
        return name, dict(fields)

    def get(self) -> Call:
        name, fields = self.pick()
        return Call("get", (name, "note"), fields["note"])

    def put(self) -> Call:
        name, fields = self.changed()
        return written("put", name, fields, field="note", value=fields["note"])

    def patch(self) -> Call:
        name, fields = self.changed()
        return written("patch", name, {"note": fields["note"]}, field="note", value=fields["note"])

    def update(self) -> Call:
        name, fields = self.changed()
        return written("update", name, "note", fields["note"], field="note", value=fields["note"])

    def incr(self) -> Call:
        name, fields = self.pick()
        fields["visits"] = fields.get("visits", 0) + 1
        return written("incr", name, "visits", field="visits", value=fields["visits"])

    def delete(self) -> Call:
        self.store.do("put", name := f"spare/{self.word()}", self.record(0))
        return written("delete", name, field="note", value=None)

    def batch(self, verb: str = "batch") -> Call:
        documents = self.loose(100)
        return Call(verb, ("loose", documents), proof=Call("get", ("loose/99", "note"), documents["99"]["note"]))

    def import_(self) -> Call:
        return self.batch("import_")

    def rm(self) -> Call:
        folder = self.word()
        self.store.do("batch", "items", {f"{folder}/{id}": fields for id, fields in self.loose(100).items()})
        return Call("rm", (f"items/{folder}/",), proof=Call("ids", (f"items/{folder}/",), []))

    def export_few(self) -> Call:
        return Call("export", ("few",), 10)

    def export(self) -> Call:
        return Call("export", ("items",), self.size)

    def folder(self) -> Call:
        folder = f"{self.random.randrange(self.size // 10):05}/"
        return Call("ids", (f"items/{folder}",), [f"{folder}{n}" for n in range(10)])

    def all(self) -> Call:
        return Call("ids", ("items/",), self.ids)

    def filter(self, field: str = "team") -> Call:
        team = f"t{self.random.randrange(self.size // 10)}"
        return Call("find", ("items", field, team), [id for id, it in self.documents.items() if it["team"] == team])

    def nested_filter(self) -> Call:
        return self.filter("labels.team")

    def filtered_page(self) -> Call:
        first = next(id for id, it in self.documents.items() if it["zone"] == "z1")
        return self.view("/v1/docs/items?where=zone=='z1'&limit=5", "ls items --where zone=='z1' --limit 5", first)

    def top(self) -> Call:
        return Call("top", ("items", "rank"), sorted(self.ids, key=lambda id: -self.documents[id]["rank"])[:10])

    def count(self) -> Call:
        return Call("count", ("items", "zone"), Counter(it["zone"] for it in self.documents.values()))

    def snapshot(self) -> Call:
        return Call("snapshot", self.folder().arguments, 10)

    def whole_snapshot(self) -> Call:
        return Call("snapshot", ("items/",), self.size)

    def notify(self) -> Call:
        name, fields = self.changed()
        return Call("notify", (name, fields), name.removeprefix("items/"))

    def diff(self) -> Call:
        start = self.store.do("mark", *self.changed())
        end = self.store.do("mark", *self.changed())
        return Call("diff", ("items/", start, end), 1)

    def restore(self) -> Call:
        name, good = f"loose/{self.word()}", self.record(0)
        mark = self.store.do("mark", name, good)
        self.store.do("put", name, self.record(0))
        return written("restore", name, mark, field="note", value=good["note"])

    def alerts(self) -> Call:
        return self.view("/v1/alerts", "--json alerts", "health")


class Indexed(Records):
    schema = {"index": ["team", "labels.team", "rank", "zone"]}


class Registers(Data):
    """Documents with a field of each type that holds one value."""

    TYPES = ("lww", "fww", "mv", "contested", "max", "min", "flag", "quorum")

    def fill(self) -> None:
        fields: Fields = {name: {"type": name} for name in self.TYPES}
        self.store.do("schema", "typed", {"fields": fields | {"ttl": {"type": "lww", "ttl_ms": 3_600_000}}})
        self.store.do("batch", "typed", {str(n): {"lww": n, "ttl": n} for n in range(self.size)})
        self.writes = 0

    def write(self, field: str) -> Call:
        self.writes += 1
        # The calls of a round are prepared together, so each needs a document of its own.
        name = f"typed/{self.writes % self.size}"
        # Such a field takes another write only after it has been removed.
        if field == "fww":
            self.store.do("patch", name, {field: None})
        value = {"min": -self.writes, "flag": True}.get(field, self.writes)
        verb = "decide" if field == "quorum" else "patch"
        return written(verb, name, {field: value}, field=field, value=value)


class Wide(Data):
    """One document for each type of container, which has all the entries."""

    def fill(self) -> None:
        types = {"tags": "set", "body": "text", "tree": "json"}
        self.store.do("schema", "wide", {"fields": {name: {"type": it} for name, it in types.items()}})
        self.keys = [self.word() for _ in range(self.size)]
        self.entries = {field: {key: self.word() for key in self.keys} for field in ("map", "tree")}
        self.tags, self.body, self.visits = set(self.keys), " ".join(self.keys), 0
        for field, value in {**self.entries, "tags": self.keys, "body": self.body}.items():
            self.store.do("put", f"wide/{field}", {field: value, "small": "first"})

    def set_key(self, field: str = "map") -> Call:
        change = {self.random.choice(self.keys): self.word()}
        self.entries[field] |= change
        return written("patch", f"wide/{field}", {field: change}, field=field, value=self.entries[field])

    def set_json_key(self) -> Call:
        return self.set_key("tree")

    def patch_beside(self) -> Call:
        return written("patch", "wide/map", {"small": (word := self.word())}, field="small", value=word)

    def incr_beside(self) -> Call:
        self.visits += 1
        return written("incr", "wide/map", "visits", field="visits", value=self.visits)

    def add(self) -> Call:
        self.tags.add(tag := self.word())
        return written("add", "wide/tags", "tags", tag, field="tags", value=lambda found: set(found) == self.tags)

    def splice(self) -> Call:
        at, word = self.random.randrange(len(self.body)), self.word()
        self.body = self.body[:at] + word + self.body[at:]
        return written("splice", "wide/body", "body", at, word, field="body", value=self.body)

    def get(self) -> Call:
        return Call("get", ("wide/map", "map"), self.entries["map"])

    def select(self) -> Call:
        return self.view("/v1/docs/wide?prefix=tags&select=small", "ls wide/tags* --select small", "first")


class Versions(Data):
    """One document with a long history."""

    small = 200

    def fill(self) -> None:
        self.past = list[tuple[str, Any]]()
        for _ in range(self.size):
            word = self.word()
            self.past.append((word, self.store.do("mark", "notes/plan", {"note": word})))

    def get_at(self) -> Call:
        word, mark = self.random.choice(self.past)
        return Call("get_at", ("notes/plan", "note", mark), word)

    def newest(self) -> Call:
        return Call("versions", ("notes/plan", "note"), [word for word, _ in self.past[:-11:-1]])


class Vectors(Data):
    small = 500

    def fill(self) -> None:
        self.vectors = [[round(self.random.gauss(), 3) for _ in range(64)] for _ in range(self.size)]
        self.store.do("batch", "facts", {str(n): {"embedding": it} for n, it in enumerate(self.vectors)})

    def nearest(self) -> Call:
        n = self.random.randrange(self.size)
        return Call("nearest", ("facts", self.vectors[n]), str(n))


class Watched(Data):
    """Subscriptions with filters that no write matches."""

    small = 100

    def fill(self) -> None:
        self.store.do("open_subscriptions", "items/", [f"doc.team == 't{n}'" for n in range(self.size)])

    def put(self) -> Call:
        fields = {"team": "other", "note": self.words(6)}
        return written("put", "items/one", fields, field="note", value=fields["note"])
