"""The data sets of AI agents: statements, the memory of MCP, and the items and threads of LangGraph."""

from .store import Call, Data, Fields


class Knowledge(Data):
    small = 100

    def fill(self) -> None:
        self.statements = [self.words(6) for _ in range(self.size)]
        for statement in self.statements:
            self.store.do("learn", statement)

    def add(self) -> Call:
        statement = self.words(6)
        return Call("learn", (statement,), proof=Call("recall", (statement.split()[0],), statement))

    def search(self) -> Call:
        statement = self.random.choice(self.statements)
        return Call("recall", (statement.split()[0],), statement)


class Memory(Data):
    """Entities with three observations and one relation each."""

    small = 200

    def fill(self) -> None:
        self.facts = {self.word(): [self.words(6) for _ in range(3)] for _ in range(self.size)}
        self.names = list(self.facts)
        self.store.do("create_entities", self.facts)
        self.store.do("create_relations", list(zip(self.names, self.names[1:] + self.names[:1], strict=True)))

    def opened(self, name: str) -> Call:
        return Call("open_node", (name,), list(self.facts[name]))

    def open(self) -> Call:
        return self.opened(self.random.choice(self.names))

    def search(self) -> Call:
        name = self.random.choice(self.names)
        return Call("search_nodes", (self.facts[name][0].split()[0],), [name])

    def observe(self) -> Call:
        name, fact = self.random.choice(self.names), self.words(6)
        self.facts[name].append(fact)
        return Call("add_observation", (name, fact), proof=self.opened(name))

    def create(self) -> Call:
        self.facts[name := self.word()] = [self.words(6)]
        return Call("create_entities", ({name: self.facts[name]},), proof=self.opened(name))

    def delete(self) -> Call:
        self.store.do("create_entities", {(name := self.word()): [self.words(6)]})
        return Call("delete_entity", (name,), proof=Call("open_node", (name,), None))

    def read(self) -> Call:
        return Call("read_graph", (), len(self.facts))


class Items(Data):
    """The items of LangGraph in 20 namespaces. Five items share a topic."""

    def fill(self) -> None:
        self.users = sorted(self.word() for _ in range(20))
        self.values = {self.place(n): self.value(n) for n in range(self.size)}
        self.store.do("put_items", self.values)

    def place(self, n: int) -> tuple[tuple[str, ...], str]:
        return ("users", self.users[n % 20], "notes"), f"k{n:06}"

    def value(self, n: int) -> Fields:
        return {"text": self.words(12), "topic": n // 5, "by": {"name": f"n{n // 5}", "age": 30}}

    def get(self) -> Call:
        place = self.place(self.random.randrange(self.size))
        return Call("get_item", place, self.values[place])

    def put(self) -> Call:
        place = self.place(n := self.random.randrange(self.size))
        self.values[place] = value = self.value(n)
        return Call("put_items", ({place: value},), proof=Call("get_item", place, value))

    def page(self) -> Call:
        wanted = min(10, self.size // 20)
        return Call("search_items", (self.place(0)[0], None), lambda keys: len(keys) == wanted)

    def filter(self, is_nested: bool = False) -> Call:
        topic = self.random.randrange(self.size // 5)
        wanted = {"by.name": f"n{topic}"} if is_nested else {"topic": topic}
        return Call("search_items", (("users",), wanted), [self.place(5 * topic + n)[1] for n in range(5)])

    def nested_filter(self) -> Call:
        return self.filter(is_nested=True)

    def namespaces(self) -> Call:
        return Call("namespaces", (None,), [("users", user, "notes") for user in self.users])

    def roots(self) -> Call:
        return Call("namespaces", (1,), [("users",)])


class Thread(Data):
    """One thread of a graph that has run many times."""

    small = 20

    def fill(self) -> None:
        self.runs = self.size
        for _ in range(self.size):
            self.store.do("invoke", self.words(12))

    def invoke(self) -> Call:
        self.runs += 1
        return Call("invoke", (self.words(12),), self.runs)

    def state(self) -> Call:
        return Call("state", (), self.runs)

    def history(self) -> Call:
        return Call("checkpoints", (3,), 3)
