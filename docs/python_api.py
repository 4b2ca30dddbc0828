"""Prints the reference of the Python package, from its docstrings. docs/appendix.py puts it into the manual."""

import ast
import re
import textwrap
from collections.abc import Iterator
from pathlib import Path

PACKAGE = Path(__file__).resolve().parents[1] / "clients/python/folkmoot"
INTRODUCTION = """# Reference: the Python package

This page lists everything that `import folkmoot` gives you. To begin, read about [the clients](clients.md), or
[run a node inside your program](python.md).

The signatures are those of the blocking client. With `async with`, you get the same classes with the prefix `Async`:
await their results, and loop with `async for`. All durations are numbers of seconds. A `dict` that a method returns
is an object of the HTTP API, which your node describes at `/openapi.json`."""
# The order of the page. The other names follow alphabetically, and the errors come last.
FIRST = "connect start Client Options Node Document Receipt Lock LockOptions Grant check_lease Queue Task Tasks".split()
# These turn the signature of an asynchronous method into that of a blocking one.
REWRITES = {
    r"self(, /)?(, )?| \| Target": "",
    r"(?:Future|Awaitable)\[(\w+)\]": r"\1",
    r"AsyncGenerator\[(.*), None\]": r"Iterator[\1]",
    r"Async": "",
    r"\bHandler\b": "Callable[[Task], Any]",
    r"\bObject\b": "dict",
    r"=": " = ",
}

Function = ast.FunctionDef | ast.AsyncFunctionDef
MODULES = {file.stem: ast.parse(file.read_text(encoding="utf-8")).body for file in sorted(PACKAGE.glob("*.py"))}


def name_of(node: ast.stmt) -> str:
    return ast.unparse(node.targets[0]) if isinstance(node, ast.Assign) else getattr(node, "name", "")


NAMED = {name_of(node): node for body in MODULES.values() for node in body}


def text_of(node: Function | ast.ClassDef) -> str:
    if not (text := ast.get_docstring(node)):
        raise SystemExit(f"`{node.name}` has no docstring")
    text = re.sub(r"docs/(\S+\.md)", r"[\1](../\1)", text.replace("Args:\n", ""))
    return re.sub(r"^    (\w+):", r"- `\1`:", text, flags=re.M).replace("\n        ", "\n  ")


def function(node: Function) -> Iterator[str]:
    is_property = any(ast.unparse(it) == "property" for it in node.decorator_list)
    line = node.name + (": " if is_property else f"({ast.unparse(node.args)}) -> ") + ast.unparse(node.returns or node)
    for old, new in REWRITES.items():
        line = re.sub(old, new, line)
    # Only the space before an argument may become a line break.
    line = textwrap.fill(re.sub(r" (?!\**\w+:)", "~", line), 90, subsequent_indent="    ").replace("~", " ")
    yield from (f"```python\n{line}\n```", text_of(node))


def members(node: ast.ClassDef, name: str) -> Iterator[str]:
    fields = []
    for it, after in zip(node.body, [*node.body[1:], None]):
        if isinstance(it, ast.AnnAssign) and (field := ast.unparse(it).partition(" = field")[0])[0] != "_":
            text = f": {ast.literal_eval(after.value)}" if isinstance(after, ast.Expr) else ""
            fields.append(textwrap.fill(f"- `{field}`{text}", 120, subsequent_indent="  "))
    yield "\n".join(fields)
    bases = [NAMED[it] for it in map(ast.unparse, node.bases) if it[0] == "_"]
    bodies = [it.body for it in [*bases, node] if isinstance(it, ast.ClassDef)]
    for method in {it.name: it for body in bodies for it in body if isinstance(it, Function)}.values():
        if method.name[0] != "_" and method.name != "of":
            yield from (f"### `{name}.{method.name}`", *function(method))


def page() -> Iterator[str]:
    yield INTRODUCTION
    names = [it.name for node in MODULES["__init__"] if isinstance(node, ast.ImportFrom) for it in node.names]
    rest = [it for it in names if it not in FIRST and not it.startswith("Async")]
    for name in FIRST + sorted(rest, key=lambda it: (NAMED[it] in MODULES["errors"], it.lower())):
        yield f"## `{name}`"
        if isinstance(node := NAMED.get(f"Async{name}", NAMED[name]), ast.ClassDef):
            yield text_of(node)
            if node in MODULES["errors"]:
                yield f"It derives from `{'` and `'.join(map(ast.unparse, node.bases))}`."
            yield from members(node, name)
        elif isinstance(node, Function):
            yield from function(node)
        else:
            yield f"`{ast.unparse(node)}`"


print("\n\n".join(filter(None, page())))
