"""The CA of a client string."""

import ssl
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest

import folkmoot
from folkmoot import program


def test_a_false_certificate_with_the_right_key_is_not_kept(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def forge_once(text: str) -> bytes:
        monkeypatch.undo()
        forged.append(certificate := bytearray(ssl.PEM_cert_to_DER_cert(text)))
        # This changes the first letter of the subject's common name.
        certificate[certificate.rindex(b"\x06\x03\x55\x04\x03") + 7] ^= 1
        return bytes(certificate)

    with folkmoot.start(tmp_path, api="0.0.0.0:0", api_names="localhost") as node:
        command = [str(program.find()), "token", "create", "t", "--role=read", f"--api={node.address}"]
        string, forged = subprocess.check_output(command, text=True).strip(), list[bytearray]()
        monkeypatch.setattr(ssl, "PEM_cert_to_DER_cert", forge_once)
        with folkmoot.connect(string) as client:
            with suppress(folkmoot.Untrusted):
                client.get("notes/a")
            assert forged and client.get("notes/a") is None
