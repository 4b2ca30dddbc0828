"""Prints precision and recall on public sentence pairs, with and without embeddings. Do not tune on these pairs.

Usage: measure.py API DATA. API is the URL of an empty node with --embeddings. DATA is the folder `data` of
https://github.com/brmson/dataset-sts. The pairs have their own licences, so they are not in this repository.
"""

import json
import sys
from collections import Counter
from pathlib import Path
from urllib.request import Request, urlopen

api, data = sys.argv[1], Path(sys.argv[2])


def rows(pattern):
    return [line.split("\t") for path in sorted(data.glob(pattern)) for line in path.read_text().splitlines()]


def label(score):
    return "duplicate" if float(score) >= 4 else "close" if float(score) >= 3 else "other"


def post(path, body):
    return json.load(urlopen(Request(api + path, json.dumps(body).encode(), {"content-type": "application/json"})))


SETS = {
    "STS 2016": [(label(row[0]), *row[1:3]) for row in rows("sts/semeval-sts/2016/*.tsv") if row[0]],
    "SICK": [
        ("contradiction" if row[4] == "CONTRADICTION" else label(row[3]), *row[1:3])
        for row in rows("sts/sick2014/SICK_test_annotated.txt")[1:]
    ],
    "MRPC": [("duplicate" if row[0] == "1" else "other", *row[3:5]) for row in rows("para/msr/msr-para-test.tsv")[1:]],
}

for name, pairs in SETS.items():
    tables = {"words": Counter(), "embeddings": Counter()}
    for number, (truth, one, other) in enumerate(pairs):
        # Only statements of one type are compared. A vector of the caller is never compared with one of the node.
        kind = f"{name} {number}"
        post("/v1/knowledge?durability=memory", {"type": kind, "content": one})
        for mode, vector in ("words", [1]), ("embeddings", None):
            answer = post("/v1/knowledge/similar", {"type": kind, "content": other, "embedding": vector})
            assert answer["index"]["model"] and not answer["index"]["warning"], answer
            tables[mode][truth, next((finding["class"] for finding in answer["findings"]), None)] += 1
    for mode, table in tables.items():
        for wanted in "duplicate", "contradiction":
            right, labelled = table[wanted, wanted], sum(pair[0] == wanted for pair in pairs)
            found = Counter({truth: count for (truth, shown), count in table.items() if shown == wanted})
            if labelled:
                print(
                    f"{name}, {len(pairs)} pairs, {labelled} of class {wanted}, {mode}: "
                    f"precision {right / found.total():.1%}, recall {right / labelled:.1%}, reported {dict(found)}"
                )
