"""Serves all-MiniLM-L6-v2 as an OpenAI-compatible embeddings endpoint, and prints its URL.

Usage: endpoint.py FOLDER. `.ci/install minilm` downloads the model into $CI_TOOLS/minilm.
"""

import json
import sys
from functools import cache
from http.server import BaseHTTPRequestHandler, HTTPServer

import onnxruntime
from tokenizers import Tokenizer

settings = Tokenizer.from_file(f"{sys.argv[1]}/tokenizer.json")
settings.padding = None
tokenizer = settings.compile()
options = onnxruntime.SessionOptions()
options.intra_op_num_threads = 1
model = onnxruntime.InferenceSession(f"{sys.argv[1]}/onnx/model.onnx", options)


@cache
def embed(text: str) -> list[float]:
    """The mean of the vectors of all tokens, as the model's card prescribes."""
    tokens = tokenizer.encode(text)
    inputs = {"input_ids": [tokens.ids], "attention_mask": [tokens.attention_mask], "token_type_ids": [tokens.type_ids]}
    return model.run(None, inputs)[0][0].mean(axis=0).tolist()


class Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        if self.path != "/v1/embeddings":
            return self.send_error(404)
        request = json.loads(self.rfile.read(int(self.headers["content-length"])))
        data = [{"index": index, "embedding": embed(text)} for index, text in enumerate(request["input"])]
        self.send_response_only(200)
        self.send_header("content-type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps({"object": "list", "model": request["model"], "data": data}).encode())


if __name__ == "__main__":
    server = HTTPServer(("127.0.0.1", 0), Handler)
    print(f"http://127.0.0.1:{server.server_port}/v1", flush=True)
    server.serve_forever()
