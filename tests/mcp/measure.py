"""Measures the search beside SQLite's FTS5, and prints the contradictions in real memories. Do not tune on this data.

Usage: measure.py API FILE... API is the URL of an empty node without --embeddings. A FILE is a conversation of LoCoMo
(`.json`, from data/locomo10.zip in https://github.com/snap-research/locomo), or a file of the reference memory server
(`.jsonl`). The files have their own licences, so they are not in this repository. Judge each contradiction yourself.
"""

import json
import re
import sqlite3
import sys
from collections import Counter
from pathlib import Path
from urllib.request import Request, urlopen

api, counts = sys.argv[1], Counter()


def http(path, body=None):
    headers = {"content-type": "application/json", "accept": "application/json, text/event-stream"}
    return json.load(urlopen(Request(api + path, body and json.dumps(body).encode(), headers)))


def tool(memory, name, **arguments):
    call = {"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": {"name": name, "arguments": arguments}}
    return http(f"/mcp?memory={memory}", call)["result"]["structuredContent"]


def store(memory, entities):
    """Returns the contradictions, once the node has compared each observation."""
    tool(memory, "create_entities", entities=entities)
    for it in http(f"/v1/docs/{memory}?prefix=entities/&limit=1000")["items"]:
        ids = [f"{memory}/{it['id']}#{key}" for key in it["fields"].get("observations", {})]
        for at in range(0, len(ids), 16):
            http(f"/v1/memories/{memory}/review", {"check": ids[at : at + 16]})
    found = http(f"/v1/conflicts?collection={memory}&status=open&check=true&limit=1000")["items"]
    return [[sibling["value"] for sibling in it["siblings"]] for it in found]


def search(memory, questions, facts):
    """Each fact is a speaker, a text, and the turns that it comes from. Questions of the category 5 have no answer."""
    fts = sqlite3.connect(":memory:")
    fts.execute("create virtual table facts using fts5(speaker, text, tokenize='porter unicode61')")
    fts.executemany("insert into facts values (?, ?)", [fact[:2] for fact in facts])
    for question in questions:
        wanted, asked = {text for _, text, turns in facts if turns & set(question["evidence"])}, question["question"]
        if not wanted or question["category"] == 5:
            continue
        words = " OR ".join(f'"{word}"' for word in re.findall(r"\w+", asked))
        nodes = tool(memory, "search_nodes", query=asked)["entities"]
        results = {
            "FTS5": [text for (text,) in fts.execute("select text from facts(?) order by rank limit 20", [words])],
            "search_knowledge": [it["content"] for it in tool(memory, "search_knowledge", text=asked)["items"]],
        }
        counts["questions"] += 1
        counts["search_nodes, whole result"] += any(text in wanted for it in nodes for text in it["observations"])
        for name, texts in results.items():
            for best in 1, 5, 10, 20:
                counts[f"{name}, best {best}"] += bool(wanted & set(texts[:best]))


for number, path in enumerate(map(Path, sys.argv[2:])):
    facts = []
    if path.suffix == ".json":
        talk = json.loads(path.read_text())
        for speaker, told in (it for key in talk if key.endswith("_observation") for it in talk[key].items()):
            facts += [(speaker, text, set(re.findall(r"D\d+:\d+", str(turns)))) for text, turns in told]
        by_name = {name: [text for speaker, text, _ in facts if speaker == name] for name, _, _ in facts}
        entities = [{"name": name, "entityType": "person", "observations": texts} for name, texts in by_name.items()]
    else:
        entities = [it for it in map(json.loads, path.read_text().splitlines()) if it["type"] == "entity"]
    counts["observations"] += sum(len(it["observations"]) for it in entities)
    for one, other in store(f"m{number}", entities):
        counts["contradictions"] += 1
        print(f"{path.name}: {one['entity']}: {one['content']!r} / {other['content']!r}")
    if facts:
        search(f"m{number}", talk["qa"], facts)
print(json.dumps(counts, indent=2))
